"""Save the policy after the supervised warm-up, as the reference model for a KL term that a resumed run may add.

A checkpoint has a reference model only if its run had a KL term. So the warmed-up policy is saved once beside the
checkpoints, each of which records its name as `warmed_up`. Without a warm-up, the initial policy is `--hf-checkpoint`.
"""

from __future__ import annotations

import argparse
import os
import shutil
import uuid
from pathlib import Path

from megatron_rollout.model.checkpoint import INDEX
from trainer_hooks.failures import optional_file
from trainer_hooks.trainer.checkpoint_files import has_reference, load_option, loaded_state, save_directory
from trainer_hooks.trainer.options import needs_reference
from trainer_hooks.trainer.step.driver import ModelGroup

_PREFIX = "warmed-up-"


def find_initial_policy(args: argparse.Namespace) -> None:
    """Set `args.warmed_up` and, if a resumed run needs it, `args.reference_checkpoint`.

    `warmed_up` names the directory of the warmed-up policy, and is None without a warm-up. `reference_checkpoint` is
    that directory's path, from which the KL term's reference model is loaded.

    Raises:
        ValueError: The run has a KL term, and `--load` lacks its reference.
    """
    warms_up = args.warmup_data and args.warmup_steps
    args.warmed_up = _PREFIX + uuid.uuid4().hex[:8] if warms_up else None
    if args.load is None:
        return
    # Releases up to 24cfd57 neither recorded nor saved a warm-up, so only the options can tell of one.
    args.warmed_up = loaded_state(args).get("warmed_up", args.warmed_up)
    if args.warmed_up is None or not needs_reference(args):
        return
    policy = Path(args.load, args.warmed_up)
    if (policy / INDEX).exists():
        args.reference_checkpoint = str(policy.absolute())
    elif not has_reference(args):
        raise ValueError(
            f"{load_option(args)} {args.load} has no reference model for the KL term, because the saved run had no KL "
            "term and its warmed-up initial policy is missing; resume without the term, or export the policy with "
            "--save-hf and start a new run from that"
        )


def keep_initial_policy(args: argparse.Namespace, actor: ModelGroup) -> None:
    """Put the warmed-up policy beside this run's checkpoints. Call this after the warm-up or the resume."""
    if not (getattr(args, "warmed_up", None) and (args.save or args.save_interval)):
        return
    target = save_directory(args) / args.warmed_up
    if (target / INDEX).exists():
        return
    with optional_file(target):
        if args.load is None:
            for orphan in target.parent.glob(_PREFIX + "[0-9a-f]" * 8):  # Its run ended before the first checkpoint.
                shutil.rmtree(orphan)
            actor.save_hf(str(target))
        elif Path(args.load, args.warmed_up, INDEX).exists():
            unfinished = target.with_suffix(".unfinished")
            shutil.rmtree(unfinished, ignore_errors=True)
            shutil.copytree(Path(args.load, args.warmed_up), unfinished, copy_function=_link_or_copy)
            unfinished.rename(target)


def _link_or_copy(source: str, target: str) -> None:
    try:
        os.link(source, target)
    except OSError:
        shutil.copy2(source, target)
