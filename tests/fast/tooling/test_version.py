"""A commit has one version however it is obtained, and later commits have higher ones."""

import os
import runpy
import shutil
import subprocess
import sys
from argparse import Namespace
from pathlib import Path
from types import SimpleNamespace

import httpx
import pytest
from packaging.version import Version

from megatron_rollout import __version__
from megatron_rollout.config.flags import ConfigError
from megatron_rollout.version import RELEASE
from trainer_hooks.frameworks.servers.command import check_backend
from trainer_hooks.frameworks.servers.interpreter import (
    check_interpreter,
    check_version,
    compare_version,
    engine_import_error,
)
from trainer_hooks.frameworks.slime.servers.process import Server

ROOT = Path(__file__).parents[3]
MODULE = "plugins/megatron_rollout/version.py"


def run(*words, cwd=None, **variables):
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"} | variables
    return subprocess.check_output(list(map(str, words)), cwd=cwd, env=environment, text=True, timeout=200).strip()


def commit(repository, date):
    """Commit all files, and return the version that this commit must have."""
    run("git", "add", "-A", cwd=repository)
    identity = ["-c", "user.name=test", "-c", "user.email=test@example.com", "-c", "commit.gpgsign=false"]
    run(
        "git", *identity, "commit", "-qm", date, "--allow-empty", cwd=repository, GIT_COMMITTER_DATE=f"{date}T03:04:05Z"
    )
    return f"{RELEASE}.{date.replace('-', '')}030405+g{run('git', 'rev-parse', 'HEAD', cwd=repository)[:9]}"


def version_of(tree):
    return runpy.run_path(str(tree / MODULE))["__version__"]


def archive(repository, target):
    target.mkdir(parents=True)
    run("git", "archive", "-o", target.with_suffix(".tar"), "HEAD", cwd=repository)
    run("tar", "-xf", target.with_suffix(".tar"), cwd=target)
    return target


@pytest.fixture
def repository(tmp_path):
    """A repository with the project's build settings, and no other source than the version."""
    tree = tmp_path / "repository"
    for name in ("plugins/megatron_rollout", "trainer_hooks"):
        (tree / name).mkdir(parents=True)
        (tree / name / "__init__.py").touch()
    for name in (".gitattributes", ".gitignore", "pyproject.toml", "README.md", MODULE):
        shutil.copy(ROOT / name, tree / name)
    run("git", "init", "-q", cwd=tree)
    commit(tree, "2026-01-01")
    return tree


def test_a_checkout_a_shallow_clone_and_an_archive_agree(repository, tmp_path):
    older = version_of(repository)
    newer = commit(repository, "2026-01-02")
    run("git", "clone", "-q", "--depth=1", "--no-tags", repository.as_uri(), tmp_path / "shallow")
    run("git", "worktree", "add", "-q", tmp_path / "worktree", cwd=repository)
    trees = [repository, tmp_path / "shallow", tmp_path / "worktree", archive(repository, tmp_path / "archive")]
    assert [version_of(tree) for tree in trees] == [newer] * 4
    assert Version("0.2.0") < Version(older) < Version(newer) and not Version(newer).is_prerelease


def test_a_copy_without_git_is_above_the_last_release_and_ignores_a_repository_around_it(repository, monkeypatch):
    copy = shutil.copytree(repository, repository / "vendored", ignore=shutil.ignore_patterns(".git", "vendored"))
    assert Version(version_of(copy)) == Version(f"{RELEASE}.1+unknown") > Version("0.2.0")
    monkeypatch.setenv("PATH", "")
    assert version_of(repository) == version_of(copy)


def test_only_edits_of_the_source_change_the_version(repository):
    clean = version_of(repository)
    (repository / "README.md").write_text("Edited.")
    os.utime(repository / MODULE, (0, 0))
    versions = [version_of(repository)]
    for text in ("a = 1", "a = 2"):
        (repository / "trainer_hooks/__init__.py").write_text(text)
        versions.append(version_of(repository))
    assert versions[0] == clean and len(set(map(Version, versions))) == 3


def test_the_tagged_commit_has_the_version_of_the_release(repository, tmp_path):
    run("git", "update-ref", f"refs/tags/v{RELEASE}", "HEAD", cwd=repository)
    assert version_of(repository) == version_of(archive(repository, tmp_path / "archive")) == RELEASE
    assert commit(repository, "2026-01-02") == version_of(repository)


@pytest.mark.slow
def test_pip_replaces_an_older_build_from_every_source(repository, tmp_path):
    """It needs `uv` and a package index."""
    uv = os.environ.get("UV", "uv")
    run(uv, "venv", "-q", "--seed", "--python", sys.executable, tmp_path / "env")
    python = tmp_path / "env/bin/python"
    wheels = tmp_path / "wheels"

    def wheel(tree):
        run(uv, "build", "-q", "--python", python, "-o", wheels, tree)  # This goes through a source distribution.
        return max(wheels.glob("*.whl"), key=os.path.getmtime)

    sources = [
        lambda: [wheel(repository)],
        lambda: [wheel(repository)],
        lambda: [wheel(archive(repository, tmp_path / "archive"))],
        lambda: ["-U", "--no-index", "--find-links", wheel(repository).parent, "megatron-rollout"],
        lambda: [f"git+{repository.as_uri()}"],
        lambda: ["--editable", repository],
    ]
    shown = 'from importlib.metadata import version; print(version("megatron-rollout"))\n'
    shown += "from megatron_rollout.version import __version__; print(__version__)"
    for day, source in enumerate(sources, 2):
        expected = commit(repository, f"2026-01-0{day}")
        run(python, "-m", "pip", "install", "-q", "--no-deps", *source())
        assert run(python, "-c", shown, cwd=tmp_path).split() == [expected, expected]


@pytest.fixture
def warnings(caplog):
    compare_version.cache_clear()
    return caplog


@pytest.mark.parametrize(("info", "named"), [({"plugin_version": "0.1.5"}, "0.1.5"), ({}, "an unknown release")])
def test_a_server_of_another_release_is_refused(monkeypatch, info, named):
    reply = httpx.Response(200, json={"backend": "megatron"} | info, request=httpx.Request("GET", "http://node:1"))
    monkeypatch.setattr(httpx.Client, "send", lambda *_, **__: reply)
    started = SimpleNamespace(is_alive=lambda: True)
    for check in (check_backend, lambda url: Server.wait_until_healthy(started, url, None)):
        with pytest.raises(ConfigError, match=f"but a server on node has {named}. Run install.py"):
            check("http://node:1")


@pytest.mark.parametrize("is_same_build", [True, False])
def test_another_build_of_the_release_is_reported_once_per_node(monkeypatch, warnings, is_same_build):
    info = {"backend": "megatron", "plugin_version": __version__ if is_same_build else f"{RELEASE}.2+gabc"}
    monkeypatch.setattr(httpx, "get", lambda *_, **__: httpx.Response(200, json=info))
    for url in ("http://node:1", "http://node:2"):
        check_backend(url)
    assert [f"a server on node has {RELEASE}.2+gabc" in text for text in warnings.messages] == [True] * (
        not is_same_build
    )


def test_the_launcher_examines_the_servers_interpreter_before_it_starts_one(tmp_path, warnings):
    run(sys.executable, "-m", "venv", "--without-pip", tmp_path / "env")
    causes = {
        "only-on-other-nodes": "No such file or directory",
        "env/pyvenv.cfg": "Permission denied",
        "env/bin/python": "ModuleNotFoundError: No module named 'megatron_rollout'",
    }
    for path, cause in causes.items():
        check_version(Namespace(rollout_python=str(tmp_path / path)))
        (message,) = warnings.messages
        assert f"{path} does not work on this node ({cause})" in message and "install.py" in message
        warnings.clear()
    (packages,) = tmp_path.glob("env/lib/python*/site-packages")
    (packages / "megatron_rollout.py").write_text('__version__ = "0.2.0"')
    with pytest.raises(ConfigError, match="env/bin/python has 0.2.0. Run install.py"):
        check_version(Namespace(rollout_python=str(tmp_path / "env/bin/python")))


def test_without_rollout_python_the_launcher_refuses_an_engine_that_it_cannot_import(tmp_path, monkeypatch, request):
    (tmp_path / "torch.py").write_text("raise ImportError('the job has its own')")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    engine_import_error.cache_clear()
    request.addfinalizer(engine_import_error.cache_clear)
    check_interpreter(Namespace(rollout_python=None, rollout_external=True))
    check_interpreter(Namespace(rollout_python=sys.executable))
    with pytest.raises(ConfigError, match=r"engine \(ImportError: the job has its own\).* add --rollout-python"):
        check_interpreter(Namespace(rollout_python=None))
