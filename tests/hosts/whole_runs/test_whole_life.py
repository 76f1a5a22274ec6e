"""With the README's diff, slime trains the weights that it trains alone through a stop, a new rate and two deaths.

The servers really generate, but every rollout then returns fixed samples, so that the weights can be compared.
"""

import asyncio
import contextlib
import json
import signal
import subprocess
import sys
from collections import Counter
from pathlib import Path

import httpx
import psutil
import pytest
import sglang_servers
import torch
from experiment import SYNTHETIC, Experiment, weights
from experiment import generate_rollout as synthetic_rollout
from framework_runs import LIMIT_S, PYTHON, forks, job_processes
from one_step import SCORE_CENTERING, add_top_logprobs

from megatron_rollout.runtime.ray_utils import send_signal
from tests.chaos.testbed.job import ANSWERS, PROMPTS, make_job
from tests.chaos.testbed.nodes import local_nodes
from trainer_hooks.audit import audit

pytestmark = [pytest.mark.only("slime"), pytest.mark.slow, pytest.mark.timeout(3 * LIMIT_S)]
ROLLOUTS, RESUMES_AT, NEW_RATE, STOPPED = 4, 2, 2e-3, 130
#: The other cell then repeats the rollout's second step, with the old logprobs from before the first.
KILL_A_CELL = f"--inject-fault after_step:SIGKILL:trainer:1@{RESUMES_AT}"
ENGINE = f"--rollout-backend megatron --rollout-python {PYTHON} --rollout-kv-cache-gb 0.01"
SGLANG = f"--rollout-backend sglang {' '.join(sglang_servers.OPTIONS)}"
CPU_OPTIMIZER = "--optimizer-cpu-offload --overlap-cpu-optimizer-d2h-h2d --use-precision-aware-optimizer"
#: Prints the cluster's live actors and reserved GPUs, once they are gone or after a while.
LEFTOVERS = """
import json, ray
from ray._private import state
from megatron_rollout.runtime.threads import wait_until

def leftovers():
    actors = [actor["ActorClassName"] for actor in state.actors().values() if actor["State"] != "DEAD"]
    return [actors, ray.cluster_resources()["GPU"] - ray.available_resources().get("GPU", 0)]

ray.init(logging_level="ERROR")
wait_until(lambda: leftovers() == [[], 0], 30, 0.2)
print(json.dumps(leftovers()))
"""


def change_the_rate(args, rollout_id, step_id, model, optimizer, scheduler):
    """Runs before each step of slime alone, which is not stopped."""
    if rollout_id == RESUMES_AT:
        scheduler.max_lr = NEW_RATE
        for group in optimizer.param_groups:
            group.update(lr=NEW_RATE, max_lr=NEW_RATE)


def generate_rollout(args, rollout_id, data_source, evaluation=False):
    """Note the port of the only server, and let it answer a request."""
    from slime.utils.async_utils import run
    from slime.utils.http_utils import post

    router = f"http://{args.sglang_router_ip}:{args.sglang_router_port}"
    (server,) = httpx.get(f"{router}/workers", trust_env=False).json()["workers"]
    Path(args.prompt_data).with_name("port").write_text(str(httpx.URL(server["url"]).port))
    groups = synthetic_rollout(args, rollout_id, data_source)
    reply = run(post(f"{router}/generate", {"input_ids": [3, 4], "sampling_params": {"max_new_tokens": 2}}))
    for sample in sum(groups, []):
        sample.weight_versions = [reply["meta_info"]["weight_version"]]
    return groups


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    """Half of the groups have no advantage, so that lean steps skip them."""
    job = make_job(tmp_path_factory.mktemp("job"), rollouts=ROLLOUTS)
    for rollout in range(ROLLOUTS):
        saved = torch.load(job / f"{rollout}.pt")
        for sample in saved["samples"]:
            sample["reward"] *= (sample["group_index"] + rollout) % 2
        torch.save(saved, job / f"{rollout}.pt")
    return add_top_logprobs(job)


@contextlib.contextmanager
def cluster(more_variables=()):
    """Yield the environment of a Ray node that outlasts the launches."""
    with pytest.MonkeyPatch.context() as patch:
        for name, value in (forks().variables | dict(more_variables)).items():
            patch.setenv(name, value)
        with local_nodes(gpus=3) as nodes:
            yield nodes.environment


def script_options(job, more=""):
    return f"--num-rollout {ROLLOUTS} --use-kl-loss --kl-loss-coef 0 --ref-load {job}/hf {more}"


@pytest.fixture(scope="module")
def alone(job, tmp_path_factory):
    """Return a function that gives the final weights of slime without the plugin, for further options."""
    found = {}

    def final_weights(environment, more=""):
        if more not in found:
            options = script_options(job, f"{more} {SYNTHETIC} --debug-train-only")
            options += f" --custom-megatron-before-train-step-hook-path {__name__}.change_the_rate"
            run = Experiment(job, tmp_path_factory.mktemp("alone"), environment, options)
            del run._command[1:3]  # The launcher.
            with run.launched(f"--save-interval {ROLLOUTS}", diff=f"--save {run.saves}"):
                pass
            found[more] = weights(run.saves, ROLLOUTS - 1)
        return found[more]

    return final_weights


def leftovers(environment):
    asked = subprocess.run([sys.executable, "-c", LEFTOVERS], env=environment, capture_output=True, timeout=LIMIT_S)
    assert asked.returncode == 0, asked.stderr
    return json.loads(asked.stdout.splitlines()[-1])


def kill_listener(port):
    """Kill the process of this job that serves HTTP on `port`."""
    listening = {one.pid for one in psutil.net_connections() if one.status == "LISTEN" and one.laddr.port == port}
    next(process for process in job_processes() if process.pid in listening).kill()


def live_through(job, folder, environment, more, expected):
    """Start, stop, and resume with a new rate. Return the sides of the cells that have died."""
    options = script_options(job, f"--num-trainer-cells 2 --heartbeat-misses 600 {more}")
    run = Experiment(job, folder, environment, options, gpus=2)
    with run.held_in(RESUMES_AT) as wait, run.launched("", STOPPED):
        wait()
        run.stop()
    assert run.plan()["Lean steps"].startswith("on") and run.plan()["Low-memory logprobs"] == "on"
    assert run.events()[-1].fields == {"outcome": "stopped", "cause": "megatron-rollout stop", "saved": RESUMES_AT - 1}
    assert leftovers(environment) == [[], 0]

    with run.launched(f"--lr {NEW_RATE} {KILL_A_CELL}"), run.held_in(ROLLOUTS - 1) as wait:
        wait()
        if (port := folder / "port").exists():
            kill_listener(int(port.read_text()))
    deaths, report = Counter(event["side"] for event in run.events("cell_dead")), audit(run.events())
    # A server is killed from outside, because SGLang has no injection points.
    assert [line.endswith("without an injected fault") for line in report.problems] == [True] * deaths["rollout"]
    assert [event["rollout_id"] for event in run.events("accepted")] == list(range(ROLLOUTS))
    assert report.counts["samples skipped"] > 0
    assert len(run.events("run_started")) == 2 and not any(event.get("masked") for event in run.events())
    found = weights(run.saves, ROLLOUTS - 1)
    difference = max((found[name] - expected[name]).abs().max().item() for name in expected)
    print("largest difference from slime alone:", difference)
    assert difference < 1e-5
    return deaths


ONE_SERVER = f"--rollout-num-gpus 1 --num-gpus-per-node 3 --rollout-function-path {__name__}.generate_rollout"


def test_with_our_engine(job, alone, tmp_path):
    with cluster() as environment:
        deaths = live_through(job, tmp_path, environment, f"{ONE_SERVER} {ENGINE}", alone(environment))
    assert deaths == {"trainer": 1, "rollout": 1}


@pytest.mark.only("slime-main")
def test_with_the_loss_of_mains_scripts(job, alone, tmp_path):
    with cluster() as environment:
        more = f"{ONE_SERVER} {ENGINE} {SCORE_CENTERING}"
        deaths = live_through(job, tmp_path, environment, more, alone(environment, SCORE_CENTERING))
    assert deaths == {"trainer": 1, "rollout": 1}


@pytest.fixture
def with_sglang():
    """Yield the environment of a Ray node that can start SGLang."""
    try:
        with cluster(sglang_servers.job_variables()) as environment:
            yield environment
    finally:
        for pid in sglang_servers.forks().forks():
            send_signal(pid, signal.SIGKILL)


@pytest.mark.only("slime-v0.4.0")
def test_with_sglang(job, alone, tmp_path, with_sglang):
    deaths = live_through(job, tmp_path, with_sglang, f"{ONE_SERVER} {SGLANG} --no-warm-spares", alone(with_sglang))
    assert deaths == {"trainer": 1, "rollout": 1}


@pytest.mark.only("slime-v0.4.0")
def test_a_run_goes_from_our_engine_to_sglang_and_back(job, tmp_path, with_sglang):
    run = Experiment(job, tmp_path, with_sglang, f"{ONE_SERVER} --no-warm-spares --heartbeat-misses 600")
    for last, engine in enumerate((ENGINE, SGLANG, ENGINE)):
        run.launch(f"{engine} --num-rollout {last + 1}")
        assert run.plan()["Engine"].startswith("SGLang") == (engine == SGLANG)
        run.check_nothing_is_lost(last)


@pytest.mark.only("slime-main")
@pytest.mark.transformer_engine  # slime imports its optimizer.
def test_with_the_cpu_optimizer_of_mains_scripts(job, alone, tmp_path):
    more = f"{CPU_OPTIMIZER} {SYNTHETIC} --debug-train-only --no-warm-spares"
    with cluster() as environment:
        assert live_through(job, tmp_path, environment, more, alone(environment, CPU_OPTIMIZER)) == {"trainer": 1}


async def with_stragglers(args, sample, sampling_params):
    """Generate with the servers. Until the file `go` exists, the first group never ends, and the third rollout starves."""
    from slime.rollout.sglang_rollout import generate

    folder = Path(args.prompt_data).parent
    while not (folder / "go").exists() and sample.group_index not in range(1, 1 + RESUMES_AT * PROMPTS):
        await asyncio.sleep(0.1)
    return await generate(args, sample, sampling_params)


def test_fully_asynchronous_rollouts_do_not_wait_for_a_straggler_and_a_resume_trains_it(job, tmp_path):
    options = f"""--num-rollout {ROLLOUTS} {ENGINE} --rollout-num-gpus 1 --num-gpus-per-node 2 --no-warm-spares
        --rollout-function-path slime.rollout.fully_async_rollout.generate_rollout_fully_async --heartbeat-misses 600
        --custom-generate-function-path {__name__}.with_stragglers --sglang-server-concurrency {2 * ANSWERS}
        --save-interval 1"""
    dumps = f"--save-debug-rollout-data {tmp_path}/generated/{{rollout_id}}.pt"
    with cluster() as environment:
        run = Experiment(job, tmp_path, environment, options)
        with run.launched(dumps, STOPPED):
            run.until(lambda: len(run.events("generation_began")) > RESUMES_AT)
            run.stop()
        (tmp_path / "go").touch()
        run.launch(f"{dumps} --flush-cache-interval 2")  # slime then pauses the running requests in place.
    run.check_nothing_is_lost(ROLLOUTS - 1)
    trained = [
        sorted({sample["group_index"] for sample in torch.load(path, weights_only=False)["samples"]})
        for path in sorted(tmp_path.glob("generated/*.pt"))
    ]
    assert trained[:2] == [[1, 2, 3, 4], [5, 6, 7, 8]]
    assert {0, 9} <= {*trained[2], *trained[3]} and len(set(sum(trained, []))) == ROLLOUTS * PROMPTS
    assert "staleness/max" in run.log.read_text()


def fail_once(args, *_):
    if not (marker := Path(args.prompt_data).with_name("failed")).exists():
        marker.touch()
        raise RuntimeError("the trainer has failed")


def test_without_cells_the_same_command_takes_over_the_servers_that_a_failed_launch_has_left(job, tmp_path):
    """Each launch draws another token, and slime refuses to attach if an option has changed."""
    options = f"""--num-rollout 2 {ENGINE} --rollout-num-gpus 1 --num-gpus-per-node 2
        --custom-megatron-before-train-step-hook-path {__name__}.fail_once"""
    with cluster() as environment:
        run = Experiment(job, tmp_path, environment, options)
        with run.launched("", 1, diff="--rollout-http-token auto"):
            pass
        with run.launched("", diff="--rollout-http-token auto"):
            pass
        assert "Reusing serving session" in run.log.read_text() and leftovers(environment) == [[], 0]
