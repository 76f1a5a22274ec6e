"""The commands that the manual prints for the built-in trainer and a standalone server run as written."""

import contextlib
import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import httpx
import pytest
from chat_model import make_chat_model

from megatron_rollout.runtime.threads import wait_until
from trainer_hooks.events.log import read_events

ROOT = Path(__file__).parents[3]
LIMIT_S = 1200


def blocks(page):
    return re.findall(r"(?s)```bash\n(.*?)```", (ROOT / page).read_text().replace("\\\n", " "))


def command(page, word):
    """Return the one command of a page that contains `word`."""
    (line,) = (line for block in blocks(page) for line in block.splitlines() if word in line and line[0] != "#")
    return line


def shell(script, directory, **variables):
    options = dict(cwd=directory, env=os.environ | {"no_proxy": "127.0.0.1"} | variables, text=True, timeout=LIMIT_S)
    return subprocess.check_output(["bash", "-euo", "pipefail", "-c", script], **options)


@contextlib.contextmanager
def in_background(script, directory, **variables):
    options = dict(cwd=directory, env=os.environ | variables, text=True, start_new_session=True)
    with subprocess.Popen(["bash", "-c", script], stdout=subprocess.PIPE, **options) as process:
        try:
            yield process
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGTERM)


@pytest.fixture
def clone(tmp_path, monkeypatch):
    """Provide a clean clone of the last commit, and make `python3` that of a new virtual environment."""
    for name in ("PYTHONPATH", "VIRTUAL_ENV", "UV"):
        monkeypatch.delenv(name, raising=False)
    shell(f"git clone -q {ROOT} clone && {sys.executable} -m venv env", tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path / "env/bin"), prepend=os.pathsep)
    return tmp_path / "clone"


def check_learning(run):
    rows = map(json.loads, (run / "metrics.jsonl").read_text().splitlines())
    first, *_, last = (row["eval/reward"] for row in rows if "eval/reward" in row)
    assert first < 0.6 and last > 0.95


@pytest.mark.slow
@pytest.mark.timeout(2 * LIMIT_S)
def test_the_readmes_first_command(clone):
    print(shell(command("README.md", "trainer_hooks.trainer"), clone))
    check_learning(clone / "runs/default")


@pytest.mark.slow
@pytest.mark.timeout(2 * LIMIT_S)
def test_the_readmes_command_for_the_tests_finds_them(clone):
    """CI runs these tests, with the same options."""
    output = shell(command("README.md", " pytest "), clone, PYTEST_ADDOPTS="--collect-only -q")
    assert int(re.search(r"(\d+)/\d+ tests collected", output)[1]) > 4000


@pytest.mark.slow
@pytest.mark.timeout(2 * LIMIT_S)
def test_the_readmes_kill_and_its_dashboard(clone):
    print(shell(f"python3 -m pip install -q uv && {command('README.md', '--inject-fault')}", clone))
    check_learning(clone / "runs/kill")
    assert [event.kind for event in read_events(clone / "runs/kill/events.jsonl")].count("cell_dead") == 1
    assert "run_finished" in shell(command("docs/troubleshooting.md", "grep").replace("DIR", "runs/kill"), clone)
    with in_background(command("README.md", " view runs/"), clone) as view:
        assert "<title>" in httpx.get(view.stdout.readline().split()[0], trust_env=False, timeout=60).text


@pytest.fixture
def model(tmp_path):
    return make_chat_model(tmp_path / "models/qwen")


@pytest.mark.slow
def test_the_requests_to_a_server(model):
    server = f"exec {Path(sys.executable).with_name('megatron-rollout-server')} --model-path {model} --port 0"
    with in_background(server, model) as process:
        url = re.search(r"http://\S+", process.stdout.readline())[0]
        scored, constrained = (
            json.loads(shell(command(f"docs/reference/{page}.md", "curl").replace("localhost:30000", url), model))
            for page in ("http_api", "sampling")
        )
    assert scored["meta_info"]["output_token_logprobs"] and constrained["text"] in ("yes", "no")


@pytest.mark.slow
@pytest.mark.timeout(LIMIT_S)
def test_the_math_recipe_on_a_tiny_model_and_a_request_to_its_control_api(model, tmp_path):
    """Four prompts and a tiny model replace the downloads. The request suspends an added second trainer cell."""
    (block,) = blocks("docs/recipes/math.md")
    (tmp_path / ".venv").symlink_to(sys.prefix)
    (tmp_path / "data").mkdir()
    rows = [{"prompt": [{"role": "user", "content": f"{digit} + 0 ="}], "label": digit} for digit in "1234"]
    (tmp_path / "data/dapo-math-17k.jsonl").write_text("\n".join(map(json.dumps, rows)))
    small = """--num-rollout 40 --rollout-batch-size 2 --n-samples-per-prompt 2
        --rollout-max-response-len 8 --rollout-max-context-len 64
        --rollout-max-requests 8 --rollout-kv-cache-gb 0.01 --control-port 0 --num-trainer-cells 2 --use-fault-tolerance"""
    script = " ".join([block[block.index("cat >") :].strip(), *small.split(), "> log"])
    run = tmp_path / "runs/math"

    def has_logged(kind):
        log = run / "events.jsonl"
        return log.exists() and any(event.kind == kind for event in read_events(log))

    with in_background(script, tmp_path) as process:
        wait_until(lambda: has_logged("committed") or process.poll() is not None, LIMIT_S, 0.2)
        assert process.poll() is None
        control = json.loads((run / "control.json").read_text())
        shell(command("docs/reference/events.md", "curl"), tmp_path, URL=control["url"], TOKEN=control["token"])
        assert process.wait(LIMIT_S) == 0
    assert has_logged("cell_suspended") and has_logged("run_finished")
