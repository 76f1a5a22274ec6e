"""The kinds of events in a run's log, with the fields of each."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any

SIDES = ("trainer", "rollout")
DECISIONS = ("commit", "discard")
OUTCOMES = ("serving", "failed", "cut_off", "stopped", "abandoned", "unreachable", "cleared")
ENDINGS = ("stopped", "failed", "restarting")
PHASES = ("generate", "offload", "train", "save", "update", "evaluate", "warm_up")
SAMPLES = "a list of sample ids"

_STEP: dict[str, Any] = {"role": str, "rollout_id": int, "step_index": int}
_ATTEMPT: dict[str, Any] = {**_STEP, "quorum_id": int, "attempt": int}
_CELL: dict[str, Any] = {"side": SIDES, "cell": int, "incarnation": int}
#: In a run with a critic, `role` says which train group the cell belongs to.
_ROLE: dict[str, Any] = {"role": str}


@dataclass(frozen=True)
class Kind:
    """The schema of one kind of event. A durable event is on disk before `EventLog.append` returns."""

    doc: str
    required: Mapping[str, Any]
    optional: Mapping[str, Any] = MappingProxyType({})
    durable: bool = False


KINDS: dict[str, Kind] = {
    "run_started": Kind(
        "A driver started or resumed. trainer_cells, rollout_cells: configured counts. checksums: whether cells report "
        "`weights` after each committed version and each weight update (default true). colocated: trainer cell i is "
        "server i, and they die together. generates: whether samples come from servers of this run "
        "(default true). model: its name, for display. save: the built-in trainer's --save, relative to this log. "
        "votes: false if the framework itself takes the steps. A rollout is then logged as one step, without shards, "
        "votes and quorums. num_rollout: how many rollouts the built-in trainer plans.",
        {"run": str, "trainer_cells": int, "rollout_cells": int},
        dict.fromkeys(("resumed", "checksums", "colocated", "generates", "votes"), bool)
        | {"model": str, "save": str, "num_rollout": int},
        durable=True,
    ),
    "generated": Kind("A server finished samples.", {"rollout_id": int, "cell": int, "samples": SAMPLES}),
    "generation_began": Kind(
        "slime or Miles has called its rollout function. servers: how many the policy has, whether live or not.",
        {"rollout_id": int, "evaluation": bool, "servers": int},
    ),
    "generation_ended": Kind(
        "The rollout function has returned after `seconds`. at: when, by its node's clock, because the event may be "
        "logged later. tokens: those that were generated for the samples that it returned. in_background: the function "
        "may also generate between its calls, so `seconds` is only the wait for its samples. tokens_per_step: of those "
        "samples, with speculative decoding. scores: an evaluation's mean reward, by dataset.",
        {"rollout_id": int, "evaluation": bool, "seconds": float, "at": float},
        {"tokens": int, "in_background": bool, "tokens_per_step": float, "scores": dict},
    ),
    "phase": Kind(
        "A part of the training loop has ended after `seconds`. at: as in `generation_ended`. `generate` also covers the "
        "conversion of the samples, and `train` the passes for logprobs. `offload` is a move of the servers' or the "
        "trainer's memory in either direction, and may lie within another phase. Only the built-in trainer has a "
        "`warm_up`. slime and Miles log an evaluation as a generation.",
        {"phase": PHASES, "seconds": float, "at": float},
    ),
    "accepted": Kind(
        "Samples entered the batch of a rollout. Each of `roles` must train each of them once. reward, response_length: "
        "their means. zero_advantage_share: the fraction of their tokens in samples that the run could omit, "
        "because their advantage is zero.",
        {"rollout_id": int, "samples": SAMPLES, "roles": list},
        {"reward": float, "response_length": float, "zero_advantage_share": float},
    ),
    "abandoned": Kind(
        "Generated work that was not used: a request re-run elsewhere, a sample filtered out.",
        {"rollout_id": int, "samples": SAMPLES, "cause": str},
    ),
    "quorum": Kind(
        "Membership of a role's trainer cells changed. members: [[cell, incarnation], …]. inexact: the run waits for "
        "replacements, but has continued without one, so it is no longer bitwise reproducible.",
        {"role": str, "quorum_id": int, "members": list},
        {"inexact": bool},
        durable=True,
    ),
    "attempt": Kind("An attempt at a step began on these cells.", {**_ATTEMPT, "cells": list}, durable=True),
    "trained": Kind(
        "A cell finished forward and backward on its shard.", {**_ATTEMPT, "cell": int, "samples": SAMPLES}
    ),
    "decision": Kind(
        'The arbiter\'s decision; votes: [[cell, its objection], …], with "" for a vote to commit. A discarded '
        "attempt's gradients are thrown away everywhere.",
        {**_ATTEMPT, "decision": DECISIONS, "votes": list},
        durable=True,
    ),
    "committed": Kind(
        "The step of these samples was applied by at least one live cell. version: of the weights after it. gradient: "
        "its sketch (see `faults.sketch`). inexact: as in `quorum`, because the shards had rotated after an error. "
        "skipped: further samples of the step, which no cell has trained because their advantage is zero.",
        {**_ATTEMPT, "samples": SAMPLES},
        {"version": int, "loss": float, "gradient": list, "inexact": bool, "skipped": SAMPLES},
        durable=True,
    ),
    "weights": Kind(
        "Checksum over the whole model, independent of its layout, as one cell holds it at `version`; model: the role "
        "that trains it. Cells of either side that report the same model and version must agree.",
        {"side": SIDES, "cell": int, "model": str, "version": int, "checksum": str},
    ),
    "refit": Kind(
        "A weight update from one trainer cell to one server ended. ok: the server holds `version` and serves it.",
        {"version": int, "trainer_cell": int, "rollout_cell": int, "ok": bool},
        {"seconds": float, "bytes": int, "cause": str},
    ),
    "weight_versions": Kind(
        "The weight versions of a rollout's samples were checked. The run allows `oldest` to `newest` (null: any later "
        "one). trained, masked: the number of samples by version; the loss of masked samples is zero. ahead: with "
        "--max-rollouts-ahead, its `limit`, the rollouts `opened` in this step as [rollout, samples], the `trained` "
        "samples as [sample, first policy, last policy], and the `abandoned` ones. With a filter, the due rollout opens "
        "with all candidates, in groups of `group_size`, and those `carried` open again in the next one.",
        {"rollout_id": int, "oldest": int, "newest": (int, None), "trained": dict, "masked": dict},
        {"ahead": dict},
    ),
    "cell_dead": Kind(
        "A cell was declared dead. stacks: those of its threads before it was killed.",
        {**_CELL, "cause": str},
        {**_ROLE, "detail": str, "stacks": str},
        durable=True,
    ),
    "manager_dead": Kind(
        "The driver has killed a rollout manager that did not answer. stacks: as in `cell_dead`.",
        {"cause": str},
        {"stacks": str},
        durable=True,
    ),
    "cell_restarted": Kind("A replacement process was started.", _CELL, _ROLE),
    "cell_given_up": Kind("The cell has used up its restarts.", _CELL, {**_ROLE, "cause": str}, durable=True),
    "cell_suspended": Kind("An operator suspended the cell.", _CELL, _ROLE),
    "cell_resumed": Kind(
        "An operator resumed the cell, it got spare GPUs, or it is retried. places: excluded GPUs that are used again.",
        _CELL,
        {**_ROLE, "places": list},
    ),
    "straggler": Kind(
        "A trainer cell is persistently slow. speed: its throughput as a fraction of the median.",
        {**_CELL, "gpus": str, "speed": float},
        _ROLE,
    ),
    "gpus_excluded": Kind(
        "The run no longer uses these GPUs. places: [[Ray's node ID, GPU index], …], which a restart avoids too. "
        "chance: in earlier releases, marks a suspected fault instead of a confirmed one.",
        {**_CELL, "gpus": str, "cause": str},
        {**_ROLE, "places": list, "chance": float},
        durable=True,
    ),
    "place": Kind(
        "An entry of the ledger about a cell's GPUs. It is `serving` there, has `failed`, is `cut_off`, has `stopped` "
        "for a cause that says nothing about them, has `abandoned` them, or is `unreachable` there. `cleared` lifts "
        "their exclusion.",
        {**_CELL, "gpus": str, "places": list, "outcome": OUTCOMES},
        _ROLE,
    ),
    "nodes_suspected": Kind(
        "A failure has first shown on these nodes, which are given by Ray's IDs. A restart prefers other nodes.",
        {"nodes": list},
    ),
    "heal": Kind(
        "A trainer cell took its state from `source` (null: initial weights or a checkpoint) and joins the next "
        "quorum. start_seconds: startup time of its processes; seconds, bytes: of the transfer.",
        {"cell": int, "incarnation": int, "source": (int, None), "version": int},
        {**_ROLE, "side": SIDES, "start_seconds": float, "seconds": float, "bytes": int},
    ),
    "heal_failed": Kind(
        "A heal from the cell `source` failed, and another source will be tried.",
        {"cell": int, "incarnation": int, "source": int, "cause": str},
        {**_ROLE, "side": SIDES},
    ),
    "loaded": Kind(
        "The cells of a role have started in slime or Miles, from the training checkpoint of `rollout_id` (null: from "
        'none). identity: the one that it carries ("": none; null: unreadable). saves_as: the identity that this driver '
        "gives its own checkpoints. load_options: those of the command line. directory: that of the run. save: "
        "that of the role's checkpoints. positions: that of the dataset positions. exports: its --save-hf. "
        "retains: in release 1898d3d, its [--save-retain-interval, --save-interval]. options: a digest of the "
        "launcher's command line. num_rollout: how many rollouts the run plans.",
        {"role": str, "rollout_id": (int, None), "identity": (str, None), "saves_as": str},
        dict.fromkeys(("save", "directory", "positions", "exports", "options"), str)
        | {"load_options": dict, "retains": list, "num_rollout": int},
        durable=True,
    ),
    "checkpoint_began": Kind(
        "A role of slime or Miles is about to save. kept: which later checkpoint of all roles, if any, replaces this one.",
        {"role": str, "rollout_id": int, "kept": ("always", "until_next_of_script", "until_next")},
        durable=True,
    ),
    "checkpoint": Kind(
        "A checkpoint is complete and verified. identity: the one that it carries, as in `loaded`.",
        {"checkpoint": str, "steps": dict, "version": int},
        {"seconds": float, "identity": (str, None)},
        durable=True,
    ),
    "checkpoint_failed": Kind("Writing a checkpoint failed.", {"checkpoint": str, "cause": str}),
    "checkpoint_deleted": Kind(
        "The driver deletes a role's checkpoint at `path`, because all roles have completed that of `replaced_by`, or "
        "else because the disk is full.",
        {"role": str, "checkpoint": str, "path": str},
        {"replaced_by": str},
    ),
    "restored": Kind(
        "All trainer state went back to a checkpoint (null: to the initial weights). Commits after `steps` are rolled "
        "back, and so are the accepted samples of `lost_rollouts`, which are generated again.",
        {"checkpoint": (str, None), "steps": dict, "version": int, "lost_rollouts": list},
        durable=True,
    ),
    "data_changed": Kind(
        "The training data differs from that of the loaded checkpoint. starts_anew: the run goes on with the first prompt, "
        "and not at the saved position. intended: the launch is a branch, or has --on-data-change.",
        {"changes": list, "starts_anew": bool, "intended": bool},
        durable=True,
    ),
    "fault_injected": Kind(
        "A fault was injected. fault: its id. kills: whether this cell's death is the expected effect; where one "
        "fault kills several cells (a node), each gets an event with an id of its own.",
        {"fault": str, "side": (*SIDES, "driver", "node"), "cell": int, "how": str, "kills": bool},
        {**_ROLE, "moment": str},
        durable=True,
    ),
    "fault_observed": Kind("The run noticed the injected fault.", {"fault": str}, {"seconds": float}),
    "memory_tuning": Kind(
        "--tune-memory has decided for the options in `layout`, on GPUs of the type `gpu`. Later launches add `flags`. "
        "The earlier flags are `abandoned` for good after a failure, and `outdated` on another type of GPU.",
        {"outcome": ("tuned", "abandoned", "outdated"), "layout": dict, "gpu": str, "flags": list, "cause": str},
        durable=True,
    ),
    "launch_ended": Kind(
        "A launch has ended before the run was finished. cause: the request or the signal that stopped it, or its "
        "error. saved: the last trained rollout, which a checkpoint holds. unsaved: why the launch has lost trained "
        "rollouts instead. planned: the restart is no failure. Only the `run_started` of a resume follows it.",
        {"outcome": ENDINGS, "cause": str},
        {"saved": int, "unsaved": str, "planned": bool},
        durable=True,
    ),
    "run_finished": Kind("The run ended as planned; nothing follows it.", {"rollouts": int}, durable=True),
}


class EventError(ValueError):
    """An event does not match the schema of its kind."""


def check(kind: str, fields: Mapping[str, Any]) -> None:
    """Raise EventError for an unknown kind, or with every missing, unknown or invalid field."""
    spec = KINDS.get(kind)
    if spec is None:
        raise EventError(f"unknown kind of event {kind!r}; known are {', '.join(sorted(KINDS))}")
    problems = [f"field {name!r} is missing" for name in spec.required if name not in fields]
    for name, value in fields.items():
        expected = spec.required.get(name, spec.optional.get(name))
        if expected is None:
            problems.append(f"field {name!r} is unknown")
        elif not _fits(value, expected):
            problems.append(f"field {name!r} must be {_describe(expected)}, got {value!r:.80}")
    if problems:
        raise EventError(f"event {kind!r}: " + "; ".join(problems))


def _fits(value: Any, expected: Any) -> bool:
    """Check a value against a type, a literal string, None, or a tuple of such alternatives."""
    if isinstance(expected, tuple):
        return any(_fits(value, alternative) for alternative in expected)
    if expected is SAMPLES:
        return isinstance(value, list | tuple) and all(
            issubclass(kind, int | str) and kind is not bool for kind in set(map(type, value))
        )
    if isinstance(value, bool):  # bool is a subclass of int.
        return expected is bool
    if expected is float:
        return isinstance(value, int | float) and math.isfinite(value)
    if expected is list:
        return isinstance(value, list | tuple)
    return isinstance(value, expected) if isinstance(expected, type) else value == expected


def _describe(expected: Any) -> str:
    if isinstance(expected, tuple):
        return " or ".join(map(_describe, expected))
    return expected.__name__ if isinstance(expected, type) else repr(expected)
