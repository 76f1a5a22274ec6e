"""Write synthetic logs of the test runs in docs/trial.md, as input for `megatron-rollout report`."""

import json
from argparse import Namespace
from types import SimpleNamespace

import pytest

from trainer_hooks.events import log
from trainer_hooks.frameworks.launcher import run_facts
from trainer_hooks.samples.zero_advantages import HAS_OMITTED

#: Each free text of the written trial has all of these.
SECRET, PROMPT, HOST, PATH = "sk-7f3a9c", "What is the airspeed", "gpu-node-17", "/mnt/private"
PLANTED = f"{SECRET} {PROMPT} {HOST} {PATH}"
NORMS = (0.5, 0.25, 0.125)


def write_output(path, norms=NORMS, differences=(0.03, 0.03, 0.03), cells=1, name="grad_norm"):
    """Write a run's output. A trial of release 0.3.0 has its steps' metrics nowhere else."""
    lines = [f"args: {PLANTED}"]
    for step, (norm, difference) in enumerate(zip(norms, differences, strict=False)):
        metrics = f"'train/train_rollout_logprob_abs_diff': {difference}, 'train/{name}': {norm}, 'train/step': {step}"
        lines += [f"(Actor pid=1, ip={HOST}) [2027] model.py:918 - step {step}: {{{metrics}}}"] * cells
    path.write_text("\n".join(lines) + "\n")


def write_events(run, kill=False, finished=True, trains_twice=False, cells=(0, 1), heals_before=2, steps=1):
    """Write three rollouts of `steps` steps of 10 s. With `kill`, cell 1 dies in the second rollout.

    Its replacement heals before the rollout `heals_before`, which may be after the last one, or never.
    """
    clock = SimpleNamespace(now=1_700_000_000.0)
    (run / "events.jsonl").unlink(missing_ok=True)
    with pytest.MonkeyPatch.context() as patch, log.EventLog(run / "events.jsonl") as events:
        patch.setattr(log, "time", SimpleNamespace(time=lambda: clock.now))

        def say(kind, after_s=0.0, **fields):
            clock.now += after_s
            events.append(kind, **fields)

        say("run_started", run=PLANTED, trainer_cells=len(cells), rollout_cells=0, generates=False, checksums=False)
        for cell in cells:
            say("heal", role="actor", cell=cell, incarnation=0, source=None, version=0)
        quorum, version = 1, 0
        say("quorum", role="actor", quorum_id=quorum, members=[[cell, 0] for cell in cells])
        for rollout in range(3):
            batch = [f"{PLANTED} {0 if trains_twice else rollout} {n}" for n in range(2 * steps)]
            say("accepted", rollout_id=rollout, samples=batch, roles=["actor"])
            for index in range(steps):
                samples = batch[index::steps]
                step = dict(role="actor", rollout_id=rollout, step_index=index, quorum_id=quorum, attempt=0)
                say("attempt", **step, cells=cells)
                if kill and (rollout, index) == (1, 0):
                    victim = dict(side="trainer", role="actor", cell=1)
                    say("fault_injected", fault="kill", **victim, how="SIGKILL", kills=True)
                    say("cell_dead", 4.0, **victim, incarnation=0, cause="exit", detail=PLANTED)
                    say("fault_observed", fault="kill")
                    say("decision", **step, decision="discard", votes=[[0, ""], [1, PLANTED]])
                    quorum, cells = 2, [0]
                    say("quorum", role="actor", quorum_id=quorum, members=[[0, 0]])
                    step |= dict(quorum_id=quorum, attempt=1)
                    say("attempt", 1.0, **step, cells=cells)
                for cell in cells:
                    say("trained", 10.0 * (cell == 0), **step, cell=cell, samples=samples[cell :: len(cells)])
                say("decision", **step, decision="commit", votes=[[cell, ""] for cell in cells])
                version += 1
                say("committed", **step, samples=samples, version=version)
            if kill and rollout + 1 == heals_before:
                say("cell_restarted", side="trainer", role="actor", cell=1, incarnation=1)
                say("heal", 2.0, role="actor", cell=1, incarnation=1, source=0, version=version)
                quorum, cells = 3, [0, 1]
                say("quorum", role="actor", quorum_id=quorum, members=[[0, 0], [1, 1]])
        if finished:
            say("run_finished", rollouts=3)


def write_metrics(run, has_omitted=(0, 1, 1), **of_last):
    rows = [
        {"rollout_id": n, "rollout/reward": n / 4, HAS_OMITTED: lean, PLANTED: 1} for n, lean in enumerate(has_omitted)
    ]
    rows[-1] |= of_last
    (run / "metrics.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))


def skip_all_samples(run, rollout):
    """Make a rollout of a written run one whose samples were all skipped."""
    events = log.read_events(run / "events.jsonl")
    (run / "events.jsonl").unlink()
    with log.EventLog(run / "events.jsonl") as output:
        for event in events:
            is_skipped = event.kind == "committed" and event["rollout_id"] == rollout
            output.append(
                event.kind, **event.fields | ({"samples": [], "skipped": event["samples"]} if is_skipped else {})
            )


def add_events(run, *added):
    """Insert events, each a kind and its fields, before the end of a finished run."""
    *events, end = [(event.kind, event.fields) for event in log.read_events(run / "events.jsonl")]
    (run / "events.jsonl").unlink()
    with log.EventLog(run / "events.jsonl") as output:
        for kind, fields in (*events, *added, end):
            output.append(kind, **fields)


def server_deaths(*causes):
    for number, cause in enumerate(causes):
        yield "cell_dead", dict(side="rollout", cell=0, incarnation=number, cause=f"{cause} {PLANTED}")
        yield "cell_restarted", dict(side="rollout", cell=0, incarnation=number + 1)


def write_comparison(trial, winner="megatron", **of_ours):
    def engine(ratio):
        numbers = dict(rollout_s=60 / ratio, ratio=ratio, ratio_interval=[ratio - 0.1, ratio + 0.1])
        numbers |= dict(logprob_diff=0.03, own_logprob_diff=0.02)
        return numbers | dict(server_flags=[PLANTED], script_options=[PLANTED], server={"version": PLANTED})

    names = {"sglang": 1.0, "megatron": 1.5, f"megatron --sglang-api-key {PLANTED}": 1.2, HOST: 0.9}
    texts = dict(verdict=PLANTED, advice=PLANTED, warnings=[PLANTED], model=PLANTED, winner=winner, baseline="sglang")
    numbers = dict(groups_by_round=[8, 8], whole_rollout_ratio=1.3)
    engines = {name: engine(ratio) for name, ratio in names.items()}
    engines["megatron"] |= of_ours
    (trial / "compare.json").write_text(json.dumps(texts | numbers | {"engines": engines}))


def write_facts(run, hidden_size=2560, **options):
    model = run.parent.with_name(SECRET)
    model.mkdir(exist_ok=True)
    config = dict(model_type="qwen3", hidden_size=hidden_size, _name_or_path=PLANTED)
    (model / "config.json").write_text(json.dumps(config))
    options = dict(hf_checkpoint=str(model), scratch_dir=str(run), wandb_key=SECRET, master_addr=HOST) | options
    args = Namespace(**options, num_trainer_cells=2, rollout_backend="megatron", tensor_model_parallel_size=4)
    run_facts.write_run_facts(args, "slime 0.3.1")


DOCTOR = f"""\
ok      servers       megatron-rollout 0.3.0.1+gabc, torch 2.13.0+cu130, megatron-core 0.20.1
ok      model         {PLANTED}
warning NCCL          {PLANTED}
"""


def write_trial(tmp_path, monkeypatch):
    """Write a trial in which everything has gone well, and return its directory."""
    trial = tmp_path / HOST
    for directory in (trial / "record/rollout_data", trial / "lean", trial / "cells", trial / "live"):
        directory.mkdir(parents=True)
    (trial / "doctor.log").write_text(DOCTOR)
    for name in ("record.log", *(f"record/rollout_data/{number}.pt" for number in range(3))):
        (trial / name).write_text(PLANTED)
    write_comparison(trial)
    write_output(trial / "plain.log")
    write_output(trial / "lean.log")
    write_events(trial / "lean", cells=[0])
    write_metrics(trial / "lean")
    for run in ("cells", "live"):
        write_output(trial / f"{run}.log", cells=2)
        write_events(trial / run, kill=run == "cells")
    monkeypatch.setattr(run_facts, "gpus_here", lambda: ["NVIDIA H200, 143771 MiB, 580.1"] * 8)
    for run in ("record", "live"):
        write_facts(trial / run)
    return trial


def damage(path):
    path.write_text(f"{PLANTED}\n{path.read_text()}")
