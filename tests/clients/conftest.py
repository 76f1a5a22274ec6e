"""Other projects' own launchers and clients against our server. `make_env.sh` makes their environments."""

import contextlib
import os
import subprocess

import pytest

from trainer_hooks.trainer.tiny_checkpoint import make_checkpoint


@pytest.fixture(scope="session")
def checkpoint(tmp_path_factory):
    return make_checkpoint(
        tmp_path_factory.mktemp("model"), characters="abcdefghij", kind="llama", tied=False, max_positions=512
    )


@pytest.fixture(scope="session")
def python_of():
    def python_of(variable):
        assert variable in os.environ, f"set {variable} to the Python of an environment from tests/clients/make_env.sh"
        return os.path.abspath(os.environ[variable])

    return python_of


@pytest.fixture(scope="session")
def serve():
    @contextlib.contextmanager
    def serve(*command, **variables):
        """Start a server, and provide its process and URL."""
        words = [*map(str, command), "--rollout-kv-cache-gb", "0.01"]
        with subprocess.Popen(words, stdout=subprocess.PIPE, text=True, env=os.environ | variables) as process:
            try:
                url = process.stdout.readline().strip()
                assert url.startswith("http://127.0.0.1:")
                yield process, url
            finally:
                process.kill()

    return serve
