"""The settings with which --run-dir shortens a step, as the framework and the released router get them."""

import contextlib
import io
import json
import sys

import pytest
from framework_modules import framework_module
from scripts import alone

from benchmarks.server.router_shares import SAMPLES, draw_rollouts, fullest, route, sibling_fraction
from tests.chaos.testbed.job import options
from tests.chaos.testbed.no_gpu import FRAMEWORK, IS_MILES
from tests.chaos.testbed.train_host import live_options
from trainer_hooks.frameworks.launcher import plan
from trainer_hooks.frameworks.launcher.launch import install
from trainer_hooks.frameworks.seam.adapter import installed_adapter

pytestmark = pytest.mark.contract
ENGINE = "--rollout-backend megatron"
STOCK = f"--n-samples-per-prompt {SAMPLES} --global-batch-size 32 --rollout-max-response-len 200"
ROUTING = ("policy", "cache_threshold", "balance_abs_threshold", "balance_rel_threshold")
PROVIDER = (
    "--custom-model-provider-path miles_plugins.models.qwen3_8_next.model_provider.get_qwen3_8_next_model_provider"
)
SWITCHES = ("skip_actor_forward_only", "sample_without_loss_has_no_gradient", "zero_advantage_has_no_gradient")


def parse(words):
    """Return the plan's rows, the flags with which the framework starts its router, and the script's switches."""
    sys.argv, rows, describe = ["train.py", *words], {}, plan.Plan.describe

    def keep_rows(self, args):
        rows.update(map(str.strip, line.split(":", 1)) for line in describe(self, args).splitlines()[1:])
        return ""

    plan.Plan.describe = keep_rows
    install(installed_adapter(FRAMEWORK))
    with contextlib.redirect_stdout(io.StringIO()):
        parsed = framework_module("utils.arguments").parse_args()
    if IS_MILES:
        compute = framework_module("backends.sglang_utils.router_args_utils").compute_sglang_router_args
        router = compute(parsed, host="", port=0, prometheus_port=0, has_pd_disaggregation=False)
    else:
        router = vars(framework_module("backends.sglang_utils.arguments").RouterArgs.from_cli_args(parsed, True))
    flags = [f"--{name.replace('_', '-')}={router[name]}" for name in ROUTING]
    return rows, flags, {name: value for name, value in vars(parsed).items() if isinstance(value, bool)}


@pytest.fixture
def launch(dense, tmp_path):
    framework_module("backends.megatron_utils.actor")  # The forked processes share the import.

    def launch(line, run_dir=f"--run-dir {tmp_path}/run"):
        return alone(
            parse, options(dense, *live_options(dense, 4), *f"{STOCK} {line} {run_dir}".split(), generates=True)
        )

    return launch


def test_four_servers_get_equal_loads_and_our_drafts_keep_their_groups(launch):
    """The last rollout repeats earlier prompts in another order, as in a second epoch."""
    first, second = draw_rollouts(2)
    rollouts = [first, second, [*first[::2], *second[::2]]]
    rows, flags, switches = launch("")
    assert (
        rows["Routing"].startswith("evenly") and switches["train_gc_freeze"] and "skips" in rows["Garbage collection"]
    )
    assert [fullest(servers) for servers in route(flags, rollouts)] == [64] * 3

    rows, flags, _ = launch(ENGINE)
    *new, repeated = route(flags, rollouts)
    assert rows["Routing"].startswith("each group")
    assert max(map(fullest, [*new, repeated])) <= 64 + SAMPLES and min(map(sibling_fraction, new)) > 0.5


def test_long_prompts_agents_and_the_scripts_own_settings_stay(launch, tmp_path):
    (tmp_path / "long.jsonl").write_text(json.dumps({"prompt": "word " * 100, "answer": "a"}))
    (tmp_path / "own.yaml").write_text("router_balance_abs_threshold: 3\ntrain_gc_freeze: false")
    _, unchanged, _ = launch("", run_dir="")
    rows, flags, switches = launch(f"--prompt-data {tmp_path}/long.jsonl --no-gc-freeze")
    assert flags == unchanged and "500 characters" in rows["Routing"] and not switches["train_gc_freeze"]
    rows, flags, _ = launch(f"{ENGINE} --custom-generate-function-path experiment.reward")
    assert flags == unchanged and "--custom-generate-function-path" in rows["Routing"]
    _, flags, switches = launch(f"--custom-config-path {tmp_path}/own.yaml")
    assert flags == [*unchanged[:2], "--balance-abs-threshold=3", unchanged[3]] and not switches["train_gc_freeze"]


@pytest.mark.only("miles")
@pytest.mark.parametrize(
    ("line", "are_on", "said"),
    [
        (PROVIDER, (True, True, True), "on. The framework omits the old-logprob pass and the samples"),
        (f"{PROVIDER} --no-skip-actor-forward-only", (False, True, True), "keeps the old-logprob pass"),
        (
            f"{PROVIDER} --global-batch-size 16 --entropy-coef 0.1",
            (False, True, False),
            "keeps the old-logprob pass and",
        ),
        (
            "--custom-model-provider-path json.loads",
            (False, False, False),
            "has not read: --custom-model-provider-path",
        ),
    ],
)
def test_only_a_provider_that_we_have_read_gets_the_omissions_of_miles(launch, line, are_on, said):
    rows, _, switches = launch(line)
    assert tuple(switches[name] for name in SWITCHES) == are_on and said in rows["Lean steps"]


@pytest.mark.only("miles")
@pytest.mark.parametrize(
    ("line", "title", "said"),
    [
        ("--colocate", "Offload buffer", "kept between offloads, on each node whose memory and cgroup allow 3 GB"),
        ("--colocate --no-offload-train-retain-host-backup", "Offload buffer", "freed between offloads, as in the"),
        (f"{ENGINE} --update-weight-transfer-mode p2p", "Engine", "get their weights by broadcast, without"),
    ],
)
def test_the_plan_names_the_choices_for_miles(launch, line, title, said):
    assert said in launch(line)[0][title]
