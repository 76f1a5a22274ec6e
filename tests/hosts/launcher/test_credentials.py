"""No file and no line of a launch holds its keys and passwords, while W&B and the reward model still get them."""

import base64
import contextlib
import http.server
import threading

import pytest
from experiment import COLOCATED, experiments
from framework_runs import LIMIT_S
from wandb_service import wandb_service

from tests.chaos.testbed.job import make_job
from tests.chaos.testbed.no_gpu import FRAMEWORK
from trainer_hooks.runs.folders import tracked

pytestmark = pytest.mark.timeout(2 * LIMIT_S)
SECRET = "5ec7e7"
WANDB_KEY = SECRET.ljust(40, "a")


@contextlib.contextmanager
def reward_model():
    """Yield its address, and the authorization of each request."""
    authorizations = []

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            self.rfile.read(int(self.headers["content-length"]))
            authorizations.append(self.headers["authorization"])
            self.send_response(200)
            self.send_header("content-type", "application/json")
            self.end_headers()
            self.wfile.write(str(len(authorizations) % 2).encode())

        def log_message(self, *_):
            pass

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"127.0.0.1:{server.server_port}", authorizations
        finally:
            server.shutdown()


@pytest.mark.slow
@pytest.mark.parametrize("has_cells", [False, True], ids=["--save", "--run-dir"])
def test_only_their_services_get_a_launchs_credentials(tmp_path, monkeypatch, has_cells):
    directory = tmp_path / "experiment/run"
    with wandb_service(tmp_path) as (environment, _), reward_model() as (address, reward_authorizations):
        for name, value in (environment | {"NETRC": str(tmp_path / "netrc")}).items():
            monkeypatch.setenv(name, value)
        monkeypatch.delenv("WANDB_API_KEY")
        monkeypatch.delenv("WANDB_X_DISABLE_META")  # W&B then stores the command line.
        script = f"""{COLOCATED} --num-rollout 1 --save-interval 1 --dump-details {directory}/dumps
            --rm-type remote_rm --rm-url http://me:{SECRET}@{address}/score --train-env-vars {{"HF_TOKEN":"{SECRET}"}}
            --use-wandb --wandb-key {WANDB_KEY} --wandb-dir {directory}/checkpoints --wandb-project p --wandb-group a
            --disable-wandb-random-suffix"""
        with experiments(make_job(tmp_path / "job"), script) as experiment:
            run = experiment(directory.parent)
            with run.launched("", diff=None if has_cells else f"--save {run.saves}"):
                if FRAMEWORK == "slime" and not has_cells:  # slime deletes its journal at the end.
                    run.until(lambda: any(directory.rglob(".slime-recovery/*.pt")))
                    assert SECRET.encode() not in next(directory.rglob(".slime-recovery/*.pt")).read_bytes()
    assert tracked(run.saves) == 0 and any(directory.glob("**/wandb/*/*.wandb"))
    assert FRAMEWORK == "slime" or any(directory.glob("dumps/events/*.jsonl"))
    files = [path for path in (run.log, *directory.rglob("*")) if path.is_file()]
    assert [path for path in files if SECRET.encode() in path.read_bytes()] == []
    assert set(reward_authorizations) == {f"Basic {base64.b64encode(f'me:{SECRET}'.encode()).decode()}"}
    assert WANDB_KEY in (tmp_path / "netrc").read_text(), "W&B stores the key of a login there"
