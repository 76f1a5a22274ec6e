"""Run a case in cells, train its samples with the framework alone, and judge the two runs."""

import json
import os
import traceback
from pathlib import Path
from typing import NamedTuple

import checks
import draft_checks
import lean_checks
import qwen3_5
import stopped_runs
import tiny_jobs
from results import Outcome

from benchmarks.image.jobs import Job
from benchmarks.image.options import grpo_options, model_options, write_prompts
from trainer_hooks.events.log import read_events


class Sizes(NamedTuple):
    """`longest` is the limit of a generated response, in tokens."""

    hidden: int
    groups: int
    longest: int


REAL, REHEARSED = Sizes(256, 4, 64), Sizes(128, 2, 6)
_ANSWERS = 4
#: The weights must move enough to change the next gradient. With a smaller epsilon, Adam would turn the rounding of a
#: tiny gradient into a whole step. A padded vocabulary would change the trainer's softmax.
_TRAINING = "--lr 1e-3 --adam-eps 1e-3 --make-vocab-size-divisible-by 64"


class CaseRuns:
    """Writes the inputs of all cases to `directory`, where their runs also go.

    `has_engine` says whether our rollout servers have an environment.
    """

    def __init__(self, image, directory, sizes, has_engine=True):
        self._image, self._directory, self._has_engine = image, directory, has_engine
        self._inputs = directory / "inputs"
        self._batches = dict(rollouts=checks.ROLLOUTS, groups=sizes.groups, answers=_ANSWERS, longest=sizes.longest)
        # With a folder that is named like a checkpoint but has none, Megatron starts from seeded weights.
        self._no_checkpoint = self._inputs / "iter_0000000"
        self._no_checkpoint.mkdir(parents=True, exist_ok=True)
        (self._no_checkpoint / "none").touch()
        for model in ("dense", "draft", "moe"):
            tiny_jobs.write_model(self._inputs / model, sizes.hidden, moe=model == "moe")
        self._hidden = sizes.hidden
        tiny_jobs.write_recording(self._inputs, **self._batches)
        tiny_jobs.write_recording(self._inputs / "half-equal", **self._batches, half_equal=True)
        self._prompts = write_prompts(self._inputs / "prompts.jsonl", tiny_jobs.random_prompts(64, sizes.longest))
        paths = [str(Path(__file__).parent), os.environ.get("PYTHONPATH", "")]  # The train actors import our hooks.
        os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, paths))

    def outcome(self, case):
        """Return the outcome of a case. Several threads may call this at once."""
        if case.has_fp8 and not self._image.has_fp8:
            return Outcome(not_run="blockwise FP8 needs a Hopper GPU or a later one")
        if case.has_our_servers and not self._has_engine:
            return Outcome(not_run="it needs ROLLOUT_PYTHON, which is DIR/bin/python of `python3 install.py DIR`")
        if case.only_on_gpus and not self._image.gpus:
            return Outcome(not_run=f"{case.only_on_gpus} needs a GPU")
        outcome = Outcome()
        try:
            self._run_and_check(case, outcome)
        except Exception:
            outcome.problems.append(traceback.format_exc())
        return outcome

    def _run_and_check(self, case, outcome):
        if case.model == "qwen3_5":  # Only this case fails in an image whose transformers lacks the family.
            qwen3_5.write_model(self._inputs / case.model, self._hidden)
        job = self._cells_job(case)
        in_cells = stopped_runs.stop_and_resume(self._image, job) if case.stopped else self._image.run(job)
        outcome.figures |= {"gpus": job.gpus, "shared_gpu": self._image.shares_a_gpu(job), "seconds": in_cells.seconds}
        if in_cells.failure:
            outcome.problems.append(in_cells.failure)
            return
        events = read_events(job.directory / "run/events.jsonl")
        if case.stopped:
            stopped_runs.check_stop(outcome, events)
        elif case.cells == 1:
            checks.check_restart(outcome, events)
        else:
            checks.check_heals(outcome, case, events)
        if case.servers:
            checks.check_logprobs(outcome, case, in_cells)
        if case.has_draft_model:
            draft_checks.check_draft_model(outcome, in_cells)
        if case.watches_offloads:
            checks.check_memory_saver(outcome, in_cells, is_real=self._image.gpus > 0)
        alone = self._image.run(self._alone_job(case, job.directory if case.servers else self._recording(case)))
        if alone.failure:
            outcome.problems.append(alone.failure)
            return
        checks.check_gradients(outcome, case, in_cells, alone)
        checks.check_audit(outcome, events)
        if case.lean:
            lean_checks.check_omissions(outcome, in_cells, alone, events)
        if case.planted:
            checks.expect_divergence(outcome)

    def _recording(self, case):
        return self._inputs / "half-equal" if case.lean else self._inputs

    def _cells_job(self, case):
        directory, gpus = self._directory / "jobs" / case.name, case.cells * case.cell_gpus
        plugin_options = "--run-dir {run}/run" if case.stopped else _options_with_kills(case)
        plugin_options += " --lean-steps" * case.lean + " --low-memory-logprobs" * case.low_memory
        if case.server_gpus:
            plugin_options += f" --rollout-num-gpus {case.server_gpus}"
        options = self._options(case, directory, gpus, f"{plugin_options} {case.servers}")
        if case.servers:
            options += ["--save-debug-rollout-data", f"{directory}/{{rollout_id}}.pt"]
        else:
            options += _replaying(self._recording(case))
        return Job(directory, gpus + case.server_gpus, options)

    def _alone_job(self, case, recording):
        directory = self._directory / "jobs" / f"{case.name}-alone"
        options = self._options(case, directory, case.cell_gpus) + _replaying(recording)
        return Job(directory, case.cell_gpus, options, plugin=False)

    def _options(self, case, directory, trainer_gpus, plugin_options=""):
        model = self._inputs / case.model
        options = grpo_options(model, self._prompts, **self._batches)
        config = json.loads((model / "config.json").read_text())
        options += model_options(config.get("text_config", config))
        if case.model == "qwen3_5":
            options += qwen3_5.options(self._image.framework)
        options += ["--ref-load", str(self._no_checkpoint), "--actor-num-gpus-per-node", str(trainer_gpus)]
        if self._image.framework == "slime":  # Miles cannot load a Hugging Face folder without megatron-bridge.
            options += ["--load", str(model)]
        words = f"{_TRAINING} {case.options} {plugin_options}".split()
        return options + [word.format(run=directory, inputs=self._inputs) for word in words]


def _options_with_kills(case):
    # A run of four small steps would end before a replacement that it does not wait for.
    options = f"--num-trainer-cells {case.cells} --output-dir {{run}}/run --on-cell-failure wait"
    options += " --enable-fault-injection" + "".join(f" --inject-fault {kill}" for kill in case.kills)
    if case.watches_offloads or case.planted:
        hook = "omit_moments" if case.planted else "watch_memory_saver"
        options += f" --custom-megatron-init-path actor_hooks.{hook}"
    return f"{options} --trust-training-step"  # The comparison with the framework alone checks what it vouches for.


def _replaying(recording):
    return ["--load-debug-rollout-data", f"{recording}/{{rollout_id}}.pt", "--debug-train-only"]
