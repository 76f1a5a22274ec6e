"""The launcher tells the versions of Miles apart by their files, and refuses the two that have no adapter."""

import sys

import pytest

from megatron_rollout.config.flags import ConfigError
from trainer_hooks import miles

REPEATS_UPDATES = {"ray/placement_group.py": "class _RetryableWeightUpdateError(RuntimeError): ..."}
PACKAGE = {"ray/rollout.py": ""}
V0_1_0 = {"ray/rollout/server_group.py": ""}
V0_1_1 = {"ray/rollout/inference_controller.py": ""}
V0_2 = V0_1_1 | {"utils/arguments.py": "class AllConfig: ..."}


@pytest.fixture
def install(tmp_path, monkeypatch):
    def install(files):
        for name, text in ({"__init__.py": "", "ray/placement_group.py": "", "utils/arguments.py": ""} | files).items():
            (file := tmp_path / "miles" / name).parent.mkdir(parents=True, exist_ok=True)
            file.write_text(text)
        monkeypatch.syspath_prepend(tmp_path)

    yield install
    for name in ("miles", "miles.utils", "miles.utils.arguments"):
        sys.modules.pop(name, None)


@pytest.mark.parametrize(
    ("files", "name"), [(PACKAGE, "the package miles-rl"), (V0_1_1 | REPEATS_UPDATES, "pull request 2542")]
)
def test_a_version_without_an_adapter_is_refused_by_name(install, files, name):
    install(files)
    for start in (miles.FRAMEWORK.for_installed_version, lambda: miles.submit("")):
        with pytest.raises(ConfigError, match=f"{name}.*check out the tag v0.1.0"):
            start()


@pytest.mark.parametrize("leftovers", [{}, PACKAGE], ids=["clean", "installed over miles-rl"])
@pytest.mark.parametrize(
    ("files", "adapter"),
    [
        (V0_1_0, None),
        (V0_1_0 | REPEATS_UPDATES, None),
        (V0_1_1, "trainer_hooks.frameworks.miles.v0_1_1"),
        (V0_2, "trainer_hooks.frameworks.miles.v0_2"),
        (V0_2 | REPEATS_UPDATES, "trainer_hooks.frameworks.miles.v0_2"),
    ],
    ids=["v0.1.0", "a fork of v0.1.0", "v0.1.1", "0.2", "a fork of 0.2"],
)
def test_a_release_gets_its_adapter(install, files, adapter, leftovers):
    install(files | leftovers)
    assert miles.FRAMEWORK.other_version() == adapter
