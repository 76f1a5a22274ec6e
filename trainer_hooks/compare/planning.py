"""Turn the options and the dumps into a comparison with the recorded run's load."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean, median_low
from typing import Any

from trainer_hooks.compare.budget import ROLLOUTS_PER_START
from trainer_hooks.compare.dumps import RunSettings
from trainer_hooks.compare.engines import SGLANG, engines_of
from trainer_hooks.compare.load import OverSampling
from trainer_hooks.compare.recording import Recording, read_recording
from trainer_hooks.compare.rounds import Comparison, Settings
from trainer_hooks.frameworks.rollouts.run_settings import NOT_FOLLOWED, Options
from trainer_hooks.frameworks.servers.drafts import option_dropping_late_groups

_PREFILL_GRAPHS = ("--sglang-cuda-graph-backend-prefill", "--sglang-disable-piecewise-cuda-graph")


def comparison_of(
    args: argparse.Namespace, others: Options, saved: Sequence[RunSettings | None], gpus: int
) -> Comparison:
    """Read the dumps, and build the `Comparison`. Raises ValueError for unusable dumps or options.

    `others` has the options that the parser does not know, `saved` each dump's recorded settings, and `gpus` the number
    of this node's GPUs.
    """
    recordings = [_read(path, args, settings) for path, settings in zip(args.dumps, saved, strict=True)]
    args.framework = args.framework or ("miles" if recordings[0].is_from_miles else "slime")
    if args.colocate and not saved[0]:
        args.rollout_num_gpus = _colocated_gpus(args, gpus)
    run_gpus = args.rollout_num_gpus or gpus
    used = min(run_gpus, gpus) if gpus else run_gpus  # On the CPU, a process stands for a GPU.
    sampling = sampling_of(args, recordings[0].has_nuclei)
    batch = args.rollout_batch_size or len(recordings[0].groups)
    dropped = fmean([dump_settings.dropped_groups for dump_settings in saved if dump_settings] or [0])
    args.drops_late_groups = _drops_late_groups(args, others, batch, has_filtered=dropped > 0)
    engines = engines_of(args, others, used or None, return_nuclei="custom_params" in sampling)
    settings = Settings(
        sampling=sampling,
        rounds=args.repeats,
        seconds=args.time_budget,
        share=used / run_gpus if used and not args.url else 1.0,
        checkpoint=args.hf_checkpoint,
        api_key=args.api_key or "",
        routed_experts=args.use_rollout_routing_replay,
        flush_running=args.flush_cache,
        verbose=args.verbose,
        rollouts=args.rollouts_per_start or (1 if all(engine.url for engine in engines) else ROLLOUTS_PER_START),
        over_sampling=OverSampling(
            at_once=max(1.0, (args.over_sampling_batch_size or batch) / batch),
            dropped=dropped / batch,
        ),
        recorded_kind=saved[0].backend if saved[0] else SGLANG,
        not_followed=_not_followed(args, others, has_settings=saved[0] is not None),
        log_stem=args.report.with_suffix(""),
    )
    times = [recording.time.most_s for recording in recordings if recording.time]
    _tell_duration(settings, len(engines), median_low(times) if times else None)  # The first may include a warm-up.
    return Comparison(engines, recordings, settings)


def _drops_late_groups(args: argparse.Namespace, others: Options, batch: int, has_filtered: bool) -> bool:
    """Return whether the recorded run drops the groups that finish late. A dump shows a filter only by its drops."""
    run = argparse.Namespace(
        rollout_batch_size=batch,
        over_sampling_batch_size=args.over_sampling_batch_size,
        dynamic_sampling_filter_path=has_filtered or "--dynamic-sampling-filter-path" in others,
        partial_rollout="--partial-rollout" in others,
        max_rollouts_ahead=others.get("--max-rollouts-ahead", ["0"]) != ["0"],
        fully_async="--fully-async" in others,
        max_weight_staleness=None,
        rollout_submission_granularity=None,
    )
    return bool(option_dropping_late_groups(run))


def _colocated_gpus(args: argparse.Namespace, gpus: int) -> int | None:
    """Return the number of server GPUs in a colocated run. In slime it may differ from the actor's, and in Miles not."""
    actor_gpus = (args.actor_num_nodes or 1) * (args.actor_num_gpus_per_node or gpus)
    if args.framework == "miles" and args.actor_num_nodes and actor_gpus:
        return int(actor_gpus)
    return args.rollout_num_gpus or actor_gpus or None


def _read(path: Path, args: argparse.Namespace, settings: RunSettings | None) -> Recording:
    recording = read_recording(path, trusted=args.trust_dump, checkpoint=args.hf_checkpoint, settings=settings)
    episodes, groups = recording.episodes, len(recording.groups)
    tokens = sum(episode.generated for episode in episodes)
    print(f"{path}: {len(episodes):,} samples in {groups:,} groups, {tokens:,} generated tokens", file=sys.stderr)
    return recording


def _not_followed(args: argparse.Namespace, others: Options, has_settings: bool) -> list[str]:
    """Return the run's options that are known to change the load, but that the replay does not reproduce.

    The dynamic sampling filter and --colocate are listed only if the dumps have no recorded settings.
    """
    names = [name for name in NOT_FOLLOWED if others.get(name, ["0"]) != ["0"]]
    if not has_settings and "--dynamic-sampling-filter-path" in others:
        names.append("--dynamic-sampling-filter-path")
    if not (has_settings or args.url) and args.colocate and not others.keys() & {*_PREFILL_GRAPHS}:
        names.append(f"--colocate (add {_PREFILL_GRAPHS[0]} disabled if your SGLang has that option)")
    return names


def _tell_duration(settings: Settings, engines: int, rollout_s: float | None) -> None:
    rollouts = settings.rounds * engines * settings.rollouts
    line = f"The comparison has {settings.rounds} rounds with {rollouts} rollouts in all"
    if rollout_s:
        line += f", which take about {rollouts * rollout_s / 60:.0f} min at the recorded pace, besides any starts"
    print(f"{line}. It ends within {settings.seconds / 60:.0f} min (--time-budget).", file=sys.stderr)
    if rollout_s and min(2, settings.rounds) * engines * rollout_s > settings.seconds:
        needed = settings.rounds * engines * rollout_s
        print(f"warning: that is too short for whole rollouts; give --time-budget {2 * needed:.0f}", file=sys.stderr)


def sampling_of(args: argparse.Namespace, has_nuclei: bool) -> dict[str, Any]:
    """Return the `sampling_params` that slime sends for these options, without the length."""
    sampling = {
        "temperature": args.rollout_temperature,
        "top_p": args.rollout_top_p,
        "top_k": args.rollout_top_k,
        "stop": args.rollout_stop,
        "stop_token_ids": args.rollout_stop_token_ids,
        "skip_special_tokens": False,
        "no_stop_trim": True,
        "spaces_between_special_tokens": False,
    }
    if has_nuclei and args.rollout_top_p != 1:
        sampling["custom_params"] = {"return_top_p_token_ids": True}
    return sampling
