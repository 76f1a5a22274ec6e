"""Whichever cell dies, trainer cells take the same steps as one fault-free rank with the whole batch.

Run `DIR/bin/python -m pytest tests/hosts` in an environment from `make_env.sh`. Some tests run only for slime.
"""

from __future__ import annotations

import json
from functools import cache
from pathlib import Path

import httpx
import pytest
import torch
from cells import Engine, Manager, Run, cells_of, rollout_data, train_in_cells
from worlds import IS_MILES, Harness, Weights, call, distance, train, weights

from tests.chaos.testbed.job import ANSWERS, PROMPTS, ROLLOUTS, make_job
from trainer_hooks.events.log import read_events

slime = pytest.mark.only("slime")

TOLERANCE = 1e-6 if IS_MILES else 1e-5
INITIAL = "iter_0000000" if IS_MILES else "hf"
WHITENED = ("--normalize-advantages", "--use-dynamic-batch-size", "--max-tokens-per-gpu", "128")
PER_TOKEN = ("--calculate-per-token-loss",)
# Adam divides by |gradient| + epsilon. With 1e-8, rounding alone can flip the first steps of tiny gradients.
THREE = ("--adam-eps", "1e-6")
# With longer padding, pad tokens would dominate the routing of so few samples and hide a missing hook.
BIASES = (
    *("--moe-router-score-function", "sigmoid", "--moe-router-enable-expert-bias"),
    *("--moe-router-bias-update-rate", "0.01", "--data-pad-size-multiplier", "8"),
)
AUXILIARY = ("--moe-router-load-balancing-type", "aux_loss", "--moe-aux-loss-coeff", "0.1")


@cache
def one_rank(directory: Path, more: tuple[str, ...], rollouts: int) -> tuple[Weights, Weights]:
    """Return the weights before and after training without cells."""
    # Miles loads nothing here, and the initial values of its experts depend on the layout.
    size = 2 if IS_MILES and "--expert-model-parallel-size" in more else 1
    with Harness(directory, *more) as host:
        start, end = train(host, size, rollouts)
    return start, end


def off(run: Run, directory: Path, more: tuple[str, ...], rollouts: int = ROLLOUTS) -> float:
    """Return the largest distance between the cells' weights and the single-rank baseline."""
    start, one = one_rank(directory, more, rollouts)
    assert distance(start, one) > 2e-3, "the run trains"
    return max(distance(one, found) for found in run.weights)


def check(run: Run, cells: int, *, dead: int = 0) -> None:
    assert len(run.weights) == cells
    assert run.problems == []
    assert run.counts.get("cell_dead", 0) == dead


@pytest.mark.parametrize(
    ("more", "cells", "size"),
    [
        ((), 2, 1),
        pytest.param(WHITENED, 2, 1, marks=slime),
        pytest.param(THREE, 3, 1, marks=slime),
        pytest.param((*THREE, "--micro-batch-size", "2"), 3, 1, marks=slime),  # The cells get 3, 3 and 2 samples.
        (PER_TOKEN, 2, 2),
    ],
)
def test_cells_match_a_single_rank(dense: Path, tmp_path: Path, more: tuple[str, ...], cells: int, size: int) -> None:
    # More rollouts would amplify rounding.
    run = train_in_cells(dense, tmp_path, *more, cells=cells, size=size, rollouts=1)
    check(run, cells)
    assert off(run, dense, more, 1) < TOLERANCE


@pytest.mark.parametrize(
    ("moment", "more"),
    [
        pytest.param("before_vote", (), marks=slime),
        ("before_reduce", WHITENED),
        pytest.param("after_step", (), marks=slime),  # One step of the rollout is committed, and the rest are not.
    ],
)
def test_a_cell_dies_and_comes_back(dense: Path, tmp_path: Path, moment: str, more: tuple[str, ...]) -> None:
    run = train_in_cells(dense, tmp_path, *more, faults=[f"{moment}:SIGKILL:trainer:1@1"])
    check(run, 2, dead=1)
    assert off(run, dense, more) < TOLERANCE


@slime
@pytest.mark.parametrize(
    ("moment", "wait"),
    [
        ("before_vote", False),  # The replacement heals from an offloaded cell.
        ("after_step", True),  # This heal happens in the middle of a rollout.
    ],
)
def test_cells_are_offloaded(dense: Path, tmp_path: Path, moment: str, wait: bool) -> None:
    run = train_in_cells(dense, tmp_path, "--offload-train", faults=[f"{moment}:SIGKILL:trainer:1@1"], wait=wait)
    check(run, 2, dead=1)
    assert off(run, dense, ()) < TOLERANCE


def test_heals_of_offloaded_cells_in_bfloat16_change_no_bit(dense: Path, tmp_path: Path, monkeypatch) -> None:
    """The actor heals between two rollouts, and the critic in the middle of one."""
    monkeypatch.setenv("TESTBED_BFLOAT16", "1")
    more = "--advantage-estimator", "ppo", "--use-kl-loss", "--kl-loss-coef", "0.1", "--ref-load", f"{dense}/{INITIAL}"
    faults = ["before_vote:SIGKILL:trainer:0@1", "after_step:SIGKILL:critic:1@1"]
    healed = train_in_cells(dense, tmp_path / "healed", *more, faults=faults, wait=True)
    check(healed, 2, dead=2)
    undisturbed = train_in_cells(dense, tmp_path / "undisturbed", *more)
    assert [distance(undisturbed.weights[0], cell) for cell in healed.weights] == [0, 0]


def test_a_cell_is_suspended_and_resumed_over_http(dense: Path, tmp_path: Path) -> None:
    with cells_of(dense, tmp_path, rollouts=2) as (group,):
        group.args.control_port = 0
        group.run.start_control_api(group.args)
        server = json.loads((tmp_path / "control.json").read_text())

        def ask(action: str) -> None:
            address, token = f"{server['url']}/cells/trainer/1", f"Bearer {server['token']}"
            httpx.patch(address, json={"action": action}, headers={"Authorization": token}).raise_for_status()

        def train(rollout: int) -> list[str]:
            group.async_train(rollout, rollout_data(group, rollout))
            return [cell["state"] for cell in httpx.get(f"{server['url']}/status").json()["trainer"]]

        ask("suspend")
        assert train(0) == ["ready", "suspended"]
        ask("resume")
        group.cells.gather(wait=True)
        assert train(1) == ["ready", "ready"]
        found = group.cells.on_all(lambda a: a.weights.remote(), 60.0)
    assert not (tmp_path / "control.json").exists()
    assert max(distance(one_rank(dense, (), 2)[1], weights) for (weights,) in found.values()) < TOLERANCE


@slime
def test_colocated_engines_get_weights_from_the_cell_on_their_gpus(dense: Path, tmp_path: Path) -> None:
    engines = [Engine(tmp_path / f"engine{number}.pt") for number in range(2)]
    manager = Manager([(engine, 2, 2 * number) for number, engine in enumerate(engines)])
    faults = ["before_vote:SIGKILL:trainer:1@1"]
    run = train_in_cells(dense, tmp_path, "--colocate", size=2, rollouts=2, manager=manager, faults=faults)
    check(run, 2, dead=1)
    expected = run.weights[0]["module.module.embedding.word_embeddings.weight"]
    for engine in engines:
        version, embeddings = torch.load(engine.path)["model.embed_tokens.weight"]
        assert version == "2"
        assert torch.equal(embeddings.float(), expected[: len(embeddings)])


@slime
def test_engines_of_a_dead_cell_get_weights_from_others() -> None:
    from trainer_hooks.frameworks.driver.pairing import Pairing

    cells = Pairing(4, colocate=True)
    counts, offsets = [2] * 7, [0, 2, 4, 6, 8, 10, 12]  # There are three cells, and the last engine has its own GPUs.
    assert cells.pairs([0, 1, 2], counts, offsets) == {0: [0, 1, 6], 1: [2, 3], 2: [4, 5]}
    assert cells.pairs([1, 2], counts, offsets) == {1: [2, 3, 0, 6], 2: [4, 5, 1]}
    assert [cells.offset(1, 2, offset) for offset in offsets] == [4, 4, 0, 2, 4, 4, 4], "4 and more is elsewhere"
    cells = Pairing(4, colocate=False)
    assert cells.pairs([0, 2], counts, offsets) == {0: [0, 2, 4, 6], 2: [1, 3, 5]}


@pytest.mark.parametrize(
    ("faults", "more"),
    [
        # The other cells need the critic's values from the start of the rollout.
        (["after_step:SIGKILL:critic:1@1", "before_vote:SIGKILL:trainer:0@2"], ()),
        pytest.param(
            ["after_step:SIGKILL:critic:1@1", "before_vote:SIGKILL:trainer:0@1"],
            ("--global-batch-size", "16"),
            marks=slime,
        ),
    ],
)
def test_a_critic_in_cells(dense: Path, tmp_path: Path, faults: list[str], more: tuple[str, ...]) -> None:
    more = ("--advantage-estimator", "ppo", *more)
    run = train_in_cells(dense, tmp_path, *more, faults=faults)
    check(run, 2, dead=len(faults))
    assert off(run, dense, more) < TOLERANCE


REFERENCE = ("--use-kl-loss", "--kl-loss-coef", "0.5", "--kl-loss-type", "low_var_kl")


@slime
@pytest.mark.parametrize(
    ("more", "size"),
    [
        (REFERENCE, 1),
        ((*REFERENCE, "--reset-optimizer-states"), 1),
        (("--overlap-grad-reduce",), 2),
    ],
)
def test_framework_options_work_through_a_cell_failure(
    dense: Path, reference: Path, tmp_path: Path, more: tuple[str, ...], size: int
) -> None:
    """A cell dies after one step of the second rollout is committed."""
    if "--use-kl-loss" in more:
        # Resetting Adam amplifies rounding. With the distinct reference, even plain slime with DP 2 is 1.2e-5 off.
        more = (*more, "--ref-load", str(dense / "hf" if "--reset-optimizer-states" in more else reference))
    run = train_in_cells(dense, tmp_path, *more, size=size, faults=["after_step:SIGKILL:trainer:1@1"])
    check(run, 2, dead=1)
    assert off(run, dense, tuple(word for word in more if word != "--overlap-grad-reduce")) < TOLERANCE


@slime
@pytest.mark.parametrize(
    ("more", "size"),
    [
        (("--global-batch-size", "2"), 2),  # Each two-rank cell gets one sample.
        (("--global-batch-size", "1", "--calculate-per-token-loss"), 1),  # One cell gets no sample.
    ],
)
def test_steps_of_fewer_samples_than_ranks(dense: Path, tmp_path: Path, more: tuple[str, ...], size: int) -> None:
    run = train_in_cells(dense, tmp_path, *more, size=size, rollouts=1)
    check(run, 2)
    assert off(run, dense, more, 1) < TOLERANCE


def test_each_step_is_logged_to_the_trackers_once(dense: Path, tmp_path: Path) -> None:
    with Harness(dense, "--log-passrate") as host:
        train(host, 1, 2)
        (((*expected,),),) = call(host.worlds, "metrics")
    run = train_in_cells(dense, tmp_path, "--log-passrate", rollouts=2)
    logged, nothing = run.metrics
    health = [metrics for metrics in logged if "perf/goodput" in metrics]
    assert {(metrics["perf/goodput"], metrics["perf/live_trainer_cells"]) for metrics in health} == {(1.0, 2)}
    assert nothing == []
    check_metrics(logged, expected)


def check_metrics(logged: list[dict], expected: list[dict]) -> None:
    logged = [metrics for metrics in logged if "perf/goodput" not in metrics]
    assert [metrics.keys() for metrics in logged] == [metrics.keys() for metrics in expected]
    for metrics, right in zip(logged, expected, strict=True):
        compared = {name: value for name, value in right.items() if not name.startswith("perf/")}
        assert {name: metrics[name] for name in compared} == pytest.approx(compared, rel=1e-4, abs=1e-6)


@pytest.mark.only("miles")
def test_cells_omit_the_samples_that_miles_omits_on_as_many_ranks(tmp_path: Path) -> None:
    """Three of the four groups have equal rewards, and one further sample is masked."""
    job = make_job(tmp_path / "job", rollouts=1)
    saved = torch.load(job / "0.pt", weights_only=False)
    for sample in saved["samples"][ANSWERS:]:
        sample["reward"] = 1.0
    saved["samples"][0]["loss_mask"] = [0] * saved["samples"][0]["response_length"]
    torch.save(saved, job / "0.pt")
    more = "--use-dynamic-batch-size", "--max-tokens-per-gpu", "128"
    with Harness(job, *more) as host:
        start, end = train(host, 2, 1)
        trained = {row for shard in host.batch(0, dp_size=2) for row in shard.payload["partition"]}
        ((expected, _),) = call(host.worlds, "metrics")
    run = train_in_cells(job, tmp_path, *more, rollouts=1)
    check(run, 2)
    committed = [event for event in read_events(tmp_path / "events.jsonl") if event.kind == "committed"]
    assert len(trained) == 6
    assert {name for event in committed for name in event["samples"]} == {f"0.{row}" for row in trained}
    assert max(distance(end, found) for found in run.weights) < TOLERANCE < distance(start, end)
    check_metrics(run.metrics[0], expected)


@slime
def test_a_run_continues_from_its_checkpoint(dense: Path, tmp_path: Path) -> None:
    saved = (
        "--save",
        f"{tmp_path}/saved",
        "--save-interval",
        "1",
        "--save-hf",
        f"{tmp_path}/hf-{{rollout_id}}",
        "--offload-train",
    )
    first = train_in_cells(dense, tmp_path / "first", *saved, rollouts=2)
    assert {path.name for path in (tmp_path / "hf-1").iterdir()} >= {"config.json", "tokenizer.json"}
    resumed = ("--load", f"{tmp_path}/saved", "--no-load-optim", "--no-load-rng")
    with Harness(dense, *resumed) as host:
        world = host.start()
        (start,) = weights(world)
        call(world, "train", 2, host.batch(2, dp_size=1))
        (end,) = weights(world)
    assert distance(start, first.weights[0]) == 0
    run = train_in_cells(dense, tmp_path / "second", *resumed, start_rollout_id=2)
    check(run, 2)
    assert max(distance(end, found) for found in run.weights) < 1e-5 < distance(start, end)


@slime
def test_cells_with_dp_resume_with_their_optimizer_state(dense: Path, tmp_path: Path) -> None:
    train_in_cells(dense, tmp_path / "first", "--save", f"{tmp_path}/saved", "--save-interval", "1", size=2, rollouts=2)
    resumed = ("--load", f"{tmp_path}/saved", "--override-opt-param-scheduler")  # The first run had fewer rollouts.
    run = train_in_cells(dense, tmp_path / "second", *resumed, size=2, start_rollout_id=2)
    check(run, 2)
    assert off(run, dense, ()) < TOLERANCE


@pytest.mark.parametrize(("saved", "size", "more"), [(3, 2, ()), pytest.param(2, 1, ("--offload-train",), marks=slime)])
def test_a_resume_keeps_the_updated_reference(
    dense: Path, tmp_path: Path, saved: int, size: int, more: tuple[str, ...]
) -> None:
    """The reference model becomes the actor after the second rollout. A third moves the actor away from it."""
    from trainer_hooks.frameworks.checkpoints.resume import Start
    from trainer_hooks.frameworks.options.reference_updates import choose_reference

    more += ("--use-kl-loss", "--kl-loss-coef", "1", "--kl-loss-type", "k2", "--ref-update-interval", "2")
    more += ("--ref-load", str(dense / INITIAL))
    options = dict(cells=1, size=size, rollouts=saved + 1)
    with cells_of(
        dense, tmp_path / "whole", *more, "--save", f"{tmp_path}/saved", "--save-interval", "1", **options
    ) as (group,):
        for rollout in range(saved + 1):
            group.async_train(rollout, rollout_data(group, rollout % ROLLOUTS))
            if rollout == saved - 1:
                group.save_model(rollout, force_sync=True)
        (whole,) = group.cells.on_all(lambda a: a.weights.remote(), 60.0).values()
    assert len(list(tmp_path.glob("saved/iter_*/reference/*"))) == saved % 2

    def resume(args):
        args.start_rollout_id = saved
        choose_reference(args, Start({"actor": args}))

    options["prepare"] = resume
    with cells_of(dense, tmp_path / "resumed", *more, "--load", f"{tmp_path}/saved", **options) as (group,):
        group.async_train(saved, rollout_data(group, saved % ROLLOUTS))
        (resumed,) = group.cells.on_all(lambda a: a.weights.remote(), 60.0).values()
    assert distance(whole[0], resumed[0]) == 0


@slime
def test_each_cell_saves_the_data_that_it_trains(dense: Path, tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    torch.save(
        {"samples": [{"rollout_position": 0}]}, tmp_path / "data/0-cell2.pt"
    )  # An earlier launch had three cells.
    train_in_cells(dense, tmp_path, "--save-debug-train-data", f"{tmp_path}/data/{{rollout_id}}.pt", rollouts=1)
    found = [torch.load(path, weights_only=False) for path in (tmp_path / "data").iterdir()]
    assert sorted(s["rollout_position"] for cell in found for s in cell["samples"]) == list(range(PROMPTS * ANSWERS))


@pytest.mark.parametrize(
    ("hook", "more", "faults"),
    [
        ("tokens", PER_TOKEN, []),
        pytest.param("whitening", WHITENED, [], marks=slime),
        pytest.param("first policy", (), ["after_step:SIGKILL:trainer:1@1"], marks=slime),
    ],
)
def test_every_hook_is_needed(dense: Path, tmp_path: Path, hook: str, more: tuple[str, ...], faults: list[str]) -> None:
    run = train_in_cells(dense, tmp_path, *more, faults=faults, without=hook)
    assert off(run, dense, more) > 1e-3


@pytest.mark.parametrize(
    ("more", "cells", "size", "faults"),
    [
        pytest.param(BIASES, 2, 1, ["before_vote:SIGKILL:trainer:1@1"], marks=slime),
        (AUXILIARY, 3, 1, []),
        (("--use-routing-replay",), 2, 1, ["after_step:SIGKILL:trainer:1@1"]),
        ((*BIASES, "--expert-model-parallel-size", "2"), 2, 2, ["before_vote:SIGKILL:trainer:0@1"]),
    ],
)
def test_moe_experts_train_in_cells(
    experts: Path, tmp_path: Path, more: tuple[str, ...], cells: int, size: int, faults: list[str]
) -> None:
    run = train_in_cells(experts, tmp_path, *more, cells=cells, size=size, faults=faults)
    check(run, cells, dead=len(faults))
    assert off(run, experts, more) < (TOLERANCE if faults else 1e-5)


@slime
def test_the_auxiliary_loss_needs_its_hook(experts: Path, tmp_path: Path) -> None:
    run = train_in_cells(experts, tmp_path, *AUXILIARY, cells=3, without="parts")
    assert off(run, experts, AUXILIARY) > 1e-3


@slime
def test_router_biases_diverge_without_their_hook(experts: Path, tmp_path: Path) -> None:
    """The weight fingerprint catches the divergence, so one cell redoes each step alone and the result stays right."""
    run = train_in_cells(experts, tmp_path, *BIASES, without="bias")
    events = map(json.loads, (tmp_path / "events.jsonl").read_text().splitlines())
    assert {event["cause"] for event in events if event["kind"] == "cell_dead"} == {"diverged"}
    assert off(run, experts, BIASES) < TOLERANCE
