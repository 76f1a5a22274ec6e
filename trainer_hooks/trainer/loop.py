"""The built-in training loop: generate, compute logprobs and advantages, train, and update the servers' weights."""

from __future__ import annotations

import random
from contextlib import ExitStack, nullcontext, suppress
from dataclasses import replace
from itertools import compress
from tempfile import TemporaryDirectory
from typing import Any

import ray

from megatron_rollout.patches import Original, PatchError, wrapper_of
from trainer_hooks.cells.quorum import NoLiveCells, Step
from trainer_hooks.cells.supervision.health import first_line
from trainer_hooks.failures import save_traceback
from trainer_hooks.samples.zero_advantages import SHARE
from trainer_hooks.stop import STOPPED
from trainer_hooks.stop.deadline import deadline
from trainer_hooks.stop.ending import Ending, log_ending
from trainer_hooks.stop.listener import listener
from trainer_hooks.trainer.advice import saving_advice, step_times
from trainer_hooks.trainer.checkpoint import Checkpoints
from trainer_hooks.trainer.data import Sample, prompt_ids
from trainer_hooks.trainer.export import note_owner
from trainer_hooks.trainer.initial_policy import keep_initial_policy
from trainer_hooks.trainer.report import Report
from trainer_hooks.trainer.rollout import (
    as_step,
    compact,
    convert_samples_to_train_data,
    evaluate,
    freeze,
    generate,
    generate_ahead,
    mask_stale,
    optimizer_steps,
    rollout_metrics,
    zero_advantages,
)
from trainer_hooks.trainer.runtime import Runtime
from trainer_hooks.trainer.setup import Job
from trainer_hooks.trainer.step.driver import SKIPPED
from trainer_hooks.trainer.waiting import waiting_for


def run(job: Job, keeps_ray: bool = False) -> int:
    """Run the job and return the exit status. Unless `keeps_ray`, Ray is shut down."""
    args = job.args
    report = Report(args.output_dir, args.num_rollout)
    with job.open, report.bar:
        report.note(f"{args.num_trainer_cells} trainer cells, {args.num_rollout_cells} rollout servers; starting")
        with ExitStack() as started:
            if not keeps_ray:
                started.callback(ray.shutdown)
            ending = _launch(job, report, started)
        if ending is not None:
            log_ending(args.output_dir, ending)
            return STOPPED if ending.outcome == "stopped" else 1
    report.summary()
    return 0


def _launch(job: Job, report: Report, started: ExitStack) -> Ending | None:
    """Start the cells and train. After an error or a stop, save what they have trained, and return how the launch ends."""
    args, checkpoints = job.args, None
    try:
        _hide_worker_deaths(started)
        cells = "the cells to get their resources, import torch and megatron-core, and load the model"
        with waiting_for(lambda: cells if ray.is_initialized() else "Ray to start"):
            runtime = Runtime(args, started)
        checkpoints = Checkpoints(args, runtime.run, runtime.groups, job.prompts)
        train(job, runtime, checkpoints, report)
        listener.begin_exit()
        return None
    except BaseException as error:
        listener.begin_exit()
        details = "" if isinstance(error, KeyboardInterrupt) else save_traceback(error, args.output_dir)
        ending = Ending("failed", first_line(error))
        if checkpoints is not None and runtime.fleet.has_broken_weights:
            ending = replace(ending, unsaved="its weights make every server compute NaN")
        elif checkpoints is not None:
            ending = checkpoints.save_at_exit(ending, report.note)
        if not (cause := listener.cause_of(error)):
            report.note(f"{ending.describe_save()}\nerror: {ending.cause}{details}".lstrip())
            return ending
        ending = replace(ending, outcome="stopped", cause=cause)
        report.note(f"{ending.describe()} {checkpoints.how_to_resume() if checkpoints else ''}".rstrip())
        return ending


def _hide_worker_deaths(started: ExitStack) -> None:
    with suppress(PatchError):  # Another version of Ray merely prints more.

        @wrapper_of("ray._private.worker", "print_to_stdstream", params=("data", "ignore_prefix"), until=started)
        def print_others(original: Original, data: dict[str, Any], ignore_prefix: bool) -> None:
            """Drop Ray's paragraph of IDs about a dead worker. The run reports the cell and the cause in one line."""
            lines = [line for line in data["lines"] if not str(line).startswith("A worker died or was killed")]
            original({**data, "lines": lines}, ignore_prefix)


def train(job: Job, runtime: Runtime, checkpoints: Checkpoints, report: Report) -> None:
    """Run `--num-rollout` rollouts from where `--load` left off (or from the start)."""
    args = job.args
    runtime.can_recover = checkpoints.can_recover
    if args.save_hf:
        note_owner(args.save_hf, runtime.run)
    report.log_event = runtime.log.append
    start = checkpoints.resume()
    if start:
        left = max(0, args.num_rollout - start)
        report.note(f"resumed after {start} rollouts; {left} of --num-rollout {args.num_rollout} are left")
    if checkpoints.changed_options:
        report.note(f"the command changes {', '.join(checkpoints.changed_options)}")
    for role, (saved, now) in checkpoints.next_rates.items():
        report.note(f"the {role}'s next learning rate is {now:g}" + (f", and was {saved:g}" if saved != now else ""))
    runtime.profile.resumed(start)
    runtime.finish_generation()
    if start == 0 and job.warmup:
        warm_up(job, runtime, report)
    keep_initial_policy(args, runtime.group)

    rollout_id, refitted = start, False
    evaluated: set[int] = set()
    advice = saving_advice(args)
    while True:
        try:
            if not refitted:
                with report.phase("refit"):
                    refit(runtime, report)
                refitted = True
            ends = rollout_id >= args.num_rollout
            is_eval_due = rollout_id == start or ends or (args.eval_interval and rollout_id % args.eval_interval == 0)
            if is_eval_due and job.held_out is not None and rollout_id not in evaluated:
                deadline.require("evaluation")
                with report.phase("eval"):
                    report.evaluation(rollout_id, evaluate(job, runtime.generation, job.held_out.all()))
                evaluated.add(rollout_id)
            if ends:
                break
            deadline.require("rollout")
            samples, tokens = generate_rollout(job, runtime, checkpoints, report, rollout_id)
            with listener.deferred("training"):
                train_rollout(job, runtime, report, rollout_id, samples)
                checkpoints.note_trained(rollout_id)
                with report.phase("refit"):
                    refit(runtime, report)
                runtime.tokens_per_s = report.end(tokens=tokens, version=runtime.group.version)
            if not report.signal.is_lost:
                advice.note_rollout(step_times(report.rows[-1]), report.rows[-1][SHARE])
            with report.phase("save") if args.save or args.save_interval else nullcontext():
                checkpoints.maybe_save()
            rollout_id += 1
        except NoLiveCells as cause:
            rollout_id, refitted = checkpoints.recover(cause), False
            evaluated &= set(range(rollout_id + 1))  # The later weights are gone.

    if args.save_hf:
        deadline.require("export")
        runtime.group.save_hf(args.save_hf)
    runtime.profile.reached(args.num_rollout, runtime.groups, runtime.generation.cells)
    runtime.log.append("run_finished", rollouts=args.num_rollout)


def generate_rollout(
    job: Job, runtime: Runtime, checkpoints: Checkpoints, report: Report, rollout_id: int
) -> tuple[list[Sample], int]:
    """Return a rollout's samples and the number of tokens generated for them, which is 0 if a restore has kept them."""
    args = job.args
    runtime.begin(rollout_id)
    report.begin(rollout_id, live_cells=(len(runtime.group.live), len(runtime.generation.live_cells)))
    with report.phase("generate"):
        batch = job.prompts.next_batch(args.rollout_batch_size)
        samples, tokens = checkpoints.kept(rollout_id), 0
        if samples is None:
            samples = batch
            fields: dict[str, object] = {}
            if args.max_rollouts_ahead:
                rollouts = checkpoints.open_rollouts
                fields["ahead"], metrics = generate_ahead(job, runtime.generation, rollouts, rollout_id, samples)
                report.add(metrics)
            else:
                generate(job, runtime.generation, rollout_id, samples)
            fields |= mask_stale(args, samples, runtime.group.version)
            runtime.log.append("weight_versions", rollout_id=rollout_id, **fields)
            checkpoints.keep(rollout_id, samples)
            runtime.accept(rollout_id, samples)
            tokens = sum(sample.response_length for sample in samples)
        runtime.finish_generation()
    return samples, tokens


def train_rollout(job: Job, runtime: Runtime, report: Report, rollout_id: int, samples: list[Sample]) -> None:
    """Train on a rollout. Raises NoLiveCells if all trainer state is lost."""
    args = job.args
    with report.phase("convert"):
        runtime.faults.point("convert")
        compact(samples)
        data = convert_samples_to_train_data(args, samples)
        report.add(rollout_metrics(data))
        report.signal.see(samples, data)
        zeros, lengths = zero_advantages(args, data), list(map(len, data["tokens"]))
        report.add({SHARE: sum(compress(lengths, zeros)) / max(1, sum(lengths))})
        if args.skip_zero_advantages:
            data[SKIPPED] = zeros
    with report.phase("freeze"):
        data, frozen = freeze(args, runtime.groups, data)
        report.add(frozen)
        report.samples(rollout_id, samples, data)
    with report.phase("train"):
        steps = [runtime.train_step(rollout_id, i, step) for i, step in enumerate(optimizer_steps(args, data))]
        report.add_steps(steps, mismatch_moves=args.use_rollout_logprobs, omits_samples=any(data.get(SKIPPED, ())))


def refit(runtime: Runtime, report: Report) -> None:
    """Send the current weights to the servers. Raises RuntimeError if no server received them and none can recover."""
    results = runtime.refit()
    seconds = max((r.seconds for r in results), default=0.0)
    report.add({"refit/seconds": seconds, "refit/failed": float(sum(not r.ok for r in results))})
    if not any(r.ok for r in results) and not runtime.fleet.may_recover():
        causes = [r.cause for r in results] or ["no server is running"]
        raise RuntimeError(
            f"the weight update failed on every server, for version {runtime.group.version}: {causes[0]}"
        )


def warm_up(job: Job, runtime: Runtime, report: Report) -> None:
    """Take `--warmup-steps` supervised steps with a cross-entropy loss on the answers."""
    args, tokenizer = job.args, job.tokenizer
    examples = [
        (prompt_ids(tokenizer, prompt.prompt), [*prompt_ids(tokenizer, str(prompt.label)), tokenizer.eos_token_id])
        for prompt in job.warmup
    ]
    rng = random.Random(args.seed)
    size = min(args.warmup_batch_size or len(examples), len(examples))
    report.note(f"supervised warm-up: {args.warmup_steps} steps on {len(examples)} examples (not counted as learning)")
    rl_optimizer = runtime.group.spec.optimizer
    lr = args.warmup_lr if args.warmup_lr is not None else args.lr
    runtime.group.use_optimizer(replace(rl_optimizer, lr=lr, min_lr=0.0, lr_decay_style="constant", lr_warmup_steps=0))
    with report.phase("warm-up"):
        for step in range(args.warmup_steps):
            chosen = rng.sample(examples, size)
            data = {
                "tokens": [[*prompt, *answer] for prompt, answer in chosen],
                "response_lengths": [len(answer) for _, answer in chosen],
                "loss_masks": [[1] * len(answer) for _, answer in chosen],
            }
            at = Step("actor", -1, step)  # Negative rollout ids sort before the first rollout.
            metrics = runtime.group.train_step(at, as_step(data, per_token=True), objective="supervised")
    report.note(f"supervised warm-up done: cross entropy {metrics['loss']:.3f}")
    runtime.group.use_optimizer(rl_optimizer)
    critic = runtime.groups.get("critic")
    if critic is not None and args.critic_load is None:  # Initialize its backbone from the policy.
        with TemporaryDirectory(prefix="warmed-up-", dir=args.output_dir) as files:
            runtime.group.save_hf(files)
            critic.load_hf(files)
