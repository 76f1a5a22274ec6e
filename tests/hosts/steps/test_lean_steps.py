"""With --lean-steps, twelve rollouts give the weights and the metrics of the framework alone, with fewer passes."""

import os
import random
import re
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import numpy as np
import pytest
import torch
from cells import cells_of, rollout_data
from checkpoint_writer import allow_saves
from framework_runs import LIMIT_S, running
from interpreted_kernels import use_interpreter
from moe_job import make_moe_job
from worlds import Harness, TrainActor, World, answers, call, distance, without_failures

from tests.chaos.slime import weights as exported_weights
from tests.chaos.testbed.job import ANSWERS, NO_PROMPTS
from trainer_hooks.audit import audit
from trainer_hooks.events.log import read_events
from trainer_hooks.frameworks.options.args import add_launcher_arguments
from trainer_hooks.frameworks.options.lean_steps import Work, needs_of, omitted, use_lean_steps
from trainer_hooks.frameworks.rank.train_actor import FrameworkRank
from trainer_hooks.frameworks.seam.init_hooks import add_init_hook
from trainer_hooks.samples.zero_advantages import LEAN, OF_TRAINED, SKIP

pytestmark = pytest.mark.only("slime")

slow = pytest.mark.slow

ROLLOUTS, COMPLETE = 12, [0, 3, 10]
#: Every advantage of this rollout is zero. In the others, half of the groups have equal rewards.
WITHOUT_SIGNAL = 4
SKIPPED = 8 * 8 + 16
RECOMPUTE = "--recompute-granularity full --recompute-method uniform --recompute-num-layers 1"
#: The options of the frameworks' Qwen3-4B scripts that decide which passes run.
STOCK = f"--global-batch-size 16 --use-kl-loss --kl-loss-coef 0.00 --kl-loss-type low_var_kl {RECOMPUTE}"
DYNAMIC = "--use-dynamic-batch-size --max-tokens-per-gpu 96"


def write_job(directory, experts=0):
    make_moe_job(directory, experts=experts, rollouts=ROLLOUTS)
    rng = np.random.default_rng(0)
    for rollout in range(ROLLOUTS):
        saved = torch.load(directory / f"{rollout}.pt")
        equal_groups = range(4) if rollout == WITHOUT_SIGNAL else random.Random(rollout).sample(range(4), 2)
        for row, sample in enumerate(saved["samples"]):
            if row // ANSWERS in equal_groups:
                sample["reward"] = float(row // ANSWERS % 2)
            if experts:
                chosen = rng.random((len(sample["tokens"]) - 1, 2, experts)).argsort()[..., :2]
                chosen = chosen.astype(np.int32)
                sample["rollout_routed_experts"] = torch.tensor(chosen)
        torch.save(saved, directory / f"{rollout}.pt")
    return directory


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    FrameworkRank.preload()  # Every rank that is forked from this process would import the same.
    return write_job(tmp_path_factory.mktemp("lean"))


@pytest.fixture(scope="module")
def moe_job(tmp_path_factory):
    return write_job(tmp_path_factory.mktemp("lean-moe"), experts=8)


class Counting(TrainActor):
    """Keeps what each rollout has logged, and how often its first layer has run."""

    def init(self, *arguments, **options):
        start = super().init(*arguments, **options)
        self.rollouts = {}
        return start

    def train(self, rollout_id, *arguments, **options):
        layer = next(module for module in self.model[0].modules() if hasattr(module, "self_attention"))
        runs = []
        self.logged = []
        with layer.register_forward_pre_hook(lambda *_: runs.append(1)):
            result = super().train(rollout_id, *arguments, **options)
        metrics = {name: value for logged in self.logged for name, value in logged.items()}
        self.rollouts[rollout_id] = metrics | {"layer_runs": len(runs)}
        return result

    def save_model(self, *arguments, **options):
        allow_saves(Path(f"{self.args.save}.{os.getpid()}"))
        return super().save_model(*arguments, **options)

    def weights_and_rollouts(self):
        return self.weights(), self.rollouts


class Result(NamedTuple):
    """The weights of each rank, and each rollout's metrics, of which the last step's replace the earlier ones."""

    weights: list
    rollouts: dict

    def having(self, metric):
        return [rollout for rollout, metrics in sorted(self.rollouts.items()) if metric in metrics]


def result_of(ranks):
    rollouts = {}
    for _, of_rank in ranks:
        for rollout, metrics in of_rank.items():
            rollouts.setdefault(rollout, {}).update(metrics)
    return Result([weights for weights, _ in ranks], rollouts)


def stock_options(job, more):
    return f"{STOCK} --ref-load {job}/hf --num-rollout {ROLLOUTS} {more}".split()


def without_cells(job, more, *, size=1, rollouts=range(ROLLOUTS), prepare=lambda args: None):
    """Train as the framework does. Only with --lean-steps or `prepare` is any of our code in the ranks."""
    options = stock_options(job, f"{more} --actor-num-gpus-per-node {size}")
    with Harness(job, *options, add=add_launcher_arguments) as host:
        host.args.start_rollout_id = None  # As in a resume, the driver learns it from the ranks.
        prepare(host.args)
        use_lean_steps(host.args)
        host.worlds = [World(Counting, host.args, size, host.log, "actor")]
        without_failures(answers(host.worlds))
        for rollout in rollouts:
            call(host.worlds, "train", rollout, host.batch(rollout, dp_size=1))
        if host.args.save:
            call(host.worlds, "save_model", rollouts[-1], True)
        return result_of(call(host.worlds, "weights_and_rollouts")[0])


def in_cells(job, output, more, *, rollouts=range(ROLLOUTS), **options):
    """Return the result, and the counts of the run's clean audit."""
    words = stock_options(job, f"{LEAN} {more}")
    with cells_of(job, output, *words, rollouts=ROLLOUTS, actor=Counting, **{"cells": 1} | options) as (group,):
        assert group.args.start_rollout_id in (rollouts[0], 1)  # A Hugging Face checkpoint counts as rollout 0.
        for rollout in rollouts:
            group.async_train(rollout, rollout_data(group, rollout))
            group.cells.gather(wait=True)
        if group.args.save:
            group.save_model(rollouts[-1], force_sync=True)
        result = result_of(group.call_all("weights_and_rollouts"))
    report = audit(read_events(output / "events.jsonl"))
    assert len(report.problems) == (rollouts.stop < ROLLOUTS) == (not report.finished), report.problems
    return result, report.counts


@pytest.fixture(scope="module")
def stock(job):
    return without_cells(job, "")


def largest_difference(expected, found):
    size = len(expected.weights)
    return max(distance(expected.weights[rank % size], weights) for rank, weights in enumerate(found.weights))


def assert_same_meaning(expected, found, tolerance=1e-5):
    """Require that a metric with the framework's name has the framework's value, and that complete rollouts have all."""
    for rollout, metrics in found.rollouts.items():
        of_framework = expected.rollouts[rollout]
        names = [name for name in of_framework if name in metrics and not re.match("perf/|layer_runs", name)]
        assert {"train/loss", "train/grad_norm", "rollout/raw_reward", "rollout/response_lengths"} <= set(names)
        assert {name: metrics[name] for name in names} == pytest.approx(
            {name: of_framework[name] for name in names}, rel=tolerance, abs=tolerance
        ), f"in rollout {rollout}"
        assert rollout not in COMPLETE or of_framework.keys() <= metrics.keys()


def layer_runs(result, rollout):
    return result.rollouts[rollout]["layer_runs"]


@pytest.mark.contract
def test_one_cell_trains_the_stock_options_to_the_bit_with_a_fraction_of_the_passes(job, stock, tmp_path):
    found, counts = in_cells(job, tmp_path, "")
    assert largest_difference(stock, found) == 0 and counts["samples skipped"] == SKIPPED
    assert (
        min(stock.rollouts[rollout]["train/grad_norm"] for rollout in stock.rollouts if rollout != WITHOUT_SIGNAL) > 0
    )
    assert_same_meaning(stock, found)
    assert found.having("train/kl_loss") == found.having("train/ppo_kl") == found.having("rollout/returns") == COMPLETE
    assert found.having(f"train/ppo_kl{OF_TRAINED}")
    lean = sorted(set(range(ROLLOUTS)) - {*COMPLETE, WITHOUT_SIGNAL})
    assert found.having(f"train/entropy_loss{OF_TRAINED}") == found.having(f"rollout/returns{OF_TRAINED}") == lean
    assert [layer_runs(found, rollout) for rollout in COMPLETE] == [layer_runs(stock, 0)] * len(COMPLETE)
    runs = {(layer_runs(stock, rollout), layer_runs(found, rollout)) for rollout in lean}
    assert runs == {(48, 16)}


@slow
def test_without_cells_only_the_passes_are_omitted(job, stock):
    found = without_cells(job, LEAN)
    assert largest_difference(stock, found) == 0
    assert_same_meaning(stock, found)
    assert found.having("train/kl_loss") == COMPLETE and len(found.having("train/entropy_loss")) == ROLLOUTS
    assert (layer_runs(found, 10), layer_runs(found, 11)) == (layer_runs(stock, 10), 32)
    for name in ("train/ppo_kl", "train/pg_clipfrac"):
        assert found.having(name) == list(range(ROLLOUTS))


@slow
@pytest.mark.parametrize("cells", [1, 2])
def test_with_dump_details_the_passes_are_omitted_and_every_sample_is_dumped(job, tmp_path, cells):
    details = tmp_path / "details"
    found, counts = in_cells(job, tmp_path / "run", f"--dump-details {details}", cells=cells, rollouts=range(2))
    assert "samples skipped" not in counts
    if cells == 1:
        assert (layer_runs(found, 0), layer_runs(found, 1)) == (48, 32)
    dumps = [torch.load(path, weights_only=False) for path in details.glob("train_data/1-cell*.pt")]
    assert sum(len(dump["samples"]) for dump in dumps) == 16


REFERENCE, ZEROS = Work.REFERENCE, Work.ZEROS
#: The further options, and what a lean rollout omits. slime omits the old-logprob pass on its own.
CASES = {
    "tis": ("--use-tis", {REFERENCE, ZEROS}),
    "two steps": ("--global-batch-size 8", {REFERENCE, ZEROS}),
    "kl loss": ("--kl-loss-coef 0.1", set()),
    "new reference": ("--ref-update-interval 3", {REFERENCE, ZEROS}),
    "gspo": ("--advantage-estimator gspo", {REFERENCE, ZEROS}),
    "pp": ("--pipeline-model-parallel-size 2", {REFERENCE, ZEROS}),
    "routing replay": ("--use-routing-replay", {REFERENCE, ZEROS}),
    "rollout routing replay": ("--use-rollout-routing-replay", {REFERENCE, ZEROS}),
}
#: The cases in which slime keeps the old-logprob pass.
WITH_OLD_LOGPROBS = ("two steps", "gspo", "routing replay")


@slow
@pytest.mark.parametrize("case", CASES)
def test_the_weights_are_equal_to_the_bit_and_the_announced_work_is_omitted(request, tmp_path, case):
    more, expected_work = CASES[case]
    job = request.getfixturevalue("moe_job" if "routing" in case else "job")
    size = 2 if case == "pp" else 1
    announced = []
    expected = without_cells(job, more, size=size)
    found, _ = in_cells(job, tmp_path, more, size=size, prepare=lambda args: announced.append(needs_of(args)))
    assert largest_difference(expected, found) == 0
    assert_same_meaning(expected, found)
    (needs,) = announced
    assert set(omitted(needs)) == expected_work
    own_passes = 2 + (case in WITH_OLD_LOGPROBS)
    assert layer_runs(expected, 1) == 16 * (own_passes + len(needs.keys() - {ZEROS}))
    kept_passes = len(needs.keys() - {ZEROS, *omitted(needs)})
    assert layer_runs(found, 1) == (8 if ZEROS in expected_work else 16) * (own_passes + kept_passes)


@slow
def test_dynamic_batches_differ_only_by_rounding(job, tmp_path):
    more = f"{DYNAMIC} --calculate-per-token-loss --log-multi-turn --rollout-max-response-len 30"
    expected = without_cells(job, more)
    found, counts = in_cells(job, tmp_path, more)
    assert largest_difference(expected, found) < 1e-5 and counts["samples skipped"] == SKIPPED
    assert_same_meaning(expected, found, 1e-3)


@slow
def test_a_replacement_follows_the_drivers_schedule(job, stock, tmp_path):
    """Its first rollout is lean, and it needs the healed reference weights in rollouts 3 and 10."""
    found, counts = in_cells(job, tmp_path, "", cells=2, faults=["before_vote:SIGKILL:trainer:0@2"], wait=True)
    assert largest_difference(stock, found) < 1e-5 and len(found.weights) == 2
    assert (counts["cell_dead"], counts["samples skipped"]) == (1, SKIPPED)
    assert found.having("train/kl_loss") == [3, 10], "the cell that logged rollout 0 has died"
    assert found.rollouts[10]["train/kl_loss"] == pytest.approx(stock.rollouts[10]["train/kl_loss"], rel=1e-3)


@slow
@pytest.mark.parametrize("has_cell", [False, True])
def test_a_resume_begins_with_a_complete_rollout(job, stock, tmp_path, has_cell):
    def train(more, rollouts):
        if has_cell:
            return in_cells(job, tmp_path / str(rollouts[0]), more, rollouts=rollouts)[0]
        return without_cells(job, f"{LEAN} {more}", rollouts=rollouts)

    train(f"--save {tmp_path}/saved --save-interval 3", range(3))
    found = train(f"--load {tmp_path}/saved", range(3, ROLLOUTS))
    assert largest_difference(stock, found) == 0 and found.having("train/kl_loss") == [3, 6]


@slow
def test_skip_zero_advantages_renames_its_means_and_skips_in_every_rollout(job, stock, tmp_path):
    found, counts = in_cells(job, tmp_path, SKIP)
    assert largest_difference(stock, found) == 0 and counts["samples skipped"] == SKIPPED + len(COMPLETE) * 8
    assert found.having("train/kl_loss") == [] and found.having(f"train/kl_loss{OF_TRAINED}") == COMPLETE
    assert found.having("train/entropy_loss") == found.having("rollout/returns") == []
    assert len(found.having(f"train/entropy_loss{OF_TRAINED}")) == ROLLOUTS - 1


def interpret(args):
    use_interpreter()


def make_exact(args):
    for hook in (f"{__name__}.interpret", "trainer_hooks.frameworks.rank.on_policy.patch_actor"):
        add_init_hook(args, hook)


@slow
@pytest.mark.timeout(LIMIT_S)
def test_true_on_policy_has_the_same_weights_and_reports_its_difference(tmp_path):
    """Few and short samples save the time of Triton's interpreter."""
    job = write_job(tmp_path / "job")
    for rollout in range(ROLLOUTS):
        saved = torch.load(job / f"{rollout}.pt")
        saved["samples"] = [sample for sample in saved["samples"][:8] if sample["index"] % ANSWERS < 2]
        for row, sample in enumerate(saved["samples"]):
            sample |= {"tokens": sample["tokens"][:6], "response_length": 3, "rollout_log_probs": [-3.6] * 3}
            sample["reward"] = float(row == rollout % 4)
        torch.save(saved, job / f"{rollout}.pt")
    more = "--rollout-batch-size 2 --n-samples-per-prompt 2 --global-batch-size 4 --data-pad-size-multiplier 8"
    expected = without_cells(job, more, prepare=make_exact)
    found, counts = in_cells(job, tmp_path, more, prepare=make_exact)
    assert largest_difference(expected, found) == 0 and counts["samples skipped"] == 9 * 2
    assert_same_meaning(expected, found)
    metric = "train/train_rollout_logprob_max_diff"
    assert found.having(metric) == COMPLETE and len(found.having(metric + OF_TRAINED)) == 9


def run_script(job, output, more=""):
    """Run the framework's train.py on Ray. Return the final weights, and the steps of each curve in TensorBoard."""
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    more += f""" --use-tensorboard {NO_PROMPTS}
        --save {output}/saved --save-interval {ROLLOUTS} --save-hf {output}/run/hf/{{rollout_id}}"""
    with (
        mock.patch.dict(os.environ, TENSORBOARD_DIR=f"{output}/board"),
        running(job, output / "log", *stock_options(job, more)) as run,
    ):
        assert run.wait(LIMIT_S) == 0, (output / "log").read_text()[-4000:]
    board = EventAccumulator(f"{output}/board", purge_orphaned_data=False).Reload()
    steps = {name: sorted({point.step for point in board.Scalars(name)}) for name in board.Tags()["scalars"]}
    return exported_weights(output / f"run/hf/{ROLLOUTS - 1}"), steps


@pytest.fixture(scope="module")
def script_alone(job, tmp_path_factory):
    return run_script(job, tmp_path_factory.mktemp("alone"))


@pytest.mark.timeout(2 * LIMIT_S)
@pytest.mark.parametrize("has_cell", [pytest.param(False, marks=slow), True])
def test_the_frameworks_own_script_omits_what_the_launcher_announces(job, script_alone, tmp_path, has_cell):
    """Only here are the train actors Ray's own subclass."""
    cell = f"--run-dir {tmp_path}/run --no-low-memory-logprobs" * has_cell
    (expected, of_framework), (found, steps) = script_alone, run_script(job, tmp_path, f"{LEAN} {cell}")
    assert distance(expected, found) == 0 < distance(expected, exported_weights(job / "hf"))
    for metric in ("perf/ref_log_probs_time", "train/kl_loss"):
        assert steps[metric] == COMPLETE and of_framework[metric] == list(range(ROLLOUTS))
    assert (f"train/entropy_loss{OF_TRAINED}" in steps) == has_cell
    (said,) = re.findall(rf"{LEAN} omits (.*) in 9 of 10 rollouts", (tmp_path / "log").read_text())
    assert {work for work in Work if work.value in said} == ({REFERENCE, ZEROS} if has_cell else {REFERENCE})
    assert bool(re.search("Garbage collection: +skips", (tmp_path / "log").read_text())) == has_cell
