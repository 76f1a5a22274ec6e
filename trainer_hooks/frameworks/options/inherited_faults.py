"""Correct or refuse the options with which the framework alone computes a wrong result.

Each adapter lists the faults of its release. A fault is recognized by the framework's source, so a fork or a later commit
that has upstream's correction is neither patched nor refused.
"""

from __future__ import annotations

import importlib.util
from argparse import Namespace
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import accumulate
from pathlib import Path
from typing import Any

from megatron_rollout.config.flags import raise_if
from megatron_rollout.patches import Original, patched, wrapper_of
from trainer_hooks.frameworks.checkpoints.roles import options_by_role
from trainer_hooks.frameworks.options.args import wants_megatron
from trainer_hooks.frameworks.options.zero_advantages import is_built_in_tis
from trainer_hooks.frameworks.seam.adapter import adapter
from trainer_hooks.frameworks.seam.init_hooks import add_init_hook
from trainer_hooks.frameworks.seam.option_view import view


@dataclass(frozen=True, kw_only=True)
class Fault:
    """A wrong result of a release. The launcher refuses it with the `remedy`, unless it has a `correction`.

    Attributes:
        options: The options that cause it, as the user reads them. `applies` tests a role's options for them.
        upstream: The pull request that describes it.
        file: The file with the fault, from the checkout's root.
        has: Text of that file which upstream's correction removes. Otherwise `lacks` is text that it adds.
        correction: The path of the init hook that corrects it in each train actor, or a function that the driver calls
            with the options. If the fault has a `remedy` too, that function arranges a refusal once the samples show it.
    """

    options: str
    effect: str
    upstream: str
    applies: Callable[[Namespace], object]
    file: str
    has: str = ""
    lacks: str = ""
    remedy: str = ""
    correction: str | Callable[[Namespace], None] = ""

    def is_in_source(self) -> bool:
        package, _, rest = self.file.partition("/")
        spec = importlib.util.find_spec(package)
        files = (Path(folder, rest) for folder in (spec and spec.submodule_search_locations) or ())
        source = b"".join(file.read_bytes() for file in files if file.is_file())
        return self.has.encode() in source if self.has else self.lacks.encode() not in source

    def refusal(self) -> str:
        return f"{self.options}: in this {adapter().package}, {self.effect} ({self.upstream}); {self.remedy}"


def handle_inherited_faults(args: Namespace) -> None:
    """Add the corrections that this run needs. Raise ConfigError for the faults that we do not correct."""
    roles = options_by_role(args).values()
    faults = [fault for fault in adapter().faults if any(map(fault.applies, roles)) and fault.is_in_source()]
    raise_if(fault.refusal() for fault in faults if not fault.correction)
    for fault in faults:
        if callable(fault.correction):
            fault.correction(args)
        else:
            add_init_hook(args, fault.correction)


def weights_without_tis(file: str, remedy: str) -> Fault:
    """Return the fault of the built-in functions for importance sampling in `file`, which both frameworks have had."""

    def applies(args: Namespace) -> bool:
        options = view(args)
        return bool(
            options.get_mismatch_metrics and not options.use_tis and is_built_in_tis(options.custom_tis_function_path)
        )

    return Fault(
        options="--get-mismatch-metrics with a built-in --custom-tis-function-path, without --use-tis",
        effect="the importance weights change the gradient, although they should only be logged",
        upstream="THUDM/slime#2591",
        applies=applies,
        file=file,
        lacks="if args.use_tis:",
        remedy=f"add --use-tis to train with them, {remedy}",
    )


def has_separate_draft_model(args: Namespace, server: Mapping[str, Any]) -> bool:
    """Return whether an SGLang server has a draft model that is not the policy's MTP head.

    `server` has the options that its group in --sglang-config overrides.
    """
    server = {name.replace("-", "_"): value for name, value in server.items()}
    path = server.get("speculative_draft_model_path", view(args)["sglang_speculative_draft_model_path"])
    return path not in (None, view(args).hf_checkpoint, server.get("model_path")) and not args.enable_mtp_training


def draft_from_disk(option: str, applies: Callable[[Namespace], object], file: str, remedy: str) -> Fault:
    """Return the fault of the weight updates through a disk that `option` selects, and whose request is in `file`."""
    return Fault(
        options=f"{option} with a separate draft model in SGLang",
        effect="SGLang loads the policy's files into the draft model too, which then guesses badly",
        upstream="SGLang cannot limit that request to one model",
        applies=lambda args: not wants_megatron(args) and applies(args),
        file=file,
        has='"update_weights_from_disk"',
        remedy=f"{remedy}, or leave out the draft model",
    )


def skip_bucket_padding(args: Namespace) -> None:
    """Make Megatron find each parameter's optimizer state in its gathered buffers, which lack the buckets' padding."""

    @wrapper_of(
        "megatron.core.optimizer.distrib_optimizer.DistributedOptimizer", "sharded_param_state_fully_reshardable"
    )
    def with_unpadded_offsets(original: Original, optimizer: Any, *arguments: object, **options: object) -> object:
        """Save each parameter's own master weights and moments, also after a padded bucket."""
        with ExitStack() as patches:
            for buffer in optimizer.buffers:
                paddings = (bucket.grad_data.numel() - bucket.numel_unpadded for bucket in buffer.buckets)
                before = list(accumulate(paddings, initial=0))
                offsets = {
                    parameter: (start - before[bucket], end - before[bucket], bucket)
                    for parameter, (start, end, bucket) in buffer.param_index_map.items()
                }
                patches.enter_context(patched(buffer, "param_index_map", offsets, reason="Leave out the padding."))
            return original(optimizer, *arguments, **options)


#: Both frameworks' images have it. slime's --use-fault-tolerance sets the option itself.
PADDED_BUCKETS = Fault(
    options="--dist-ckpt-optim-fully-reshardable",
    effect="after a padded gradient bucket, Megatron saves the master weights and moments at shifted positions",
    upstream="NVIDIA/Megatron-LM#5077",
    applies=lambda args: view(args)["dist_ckpt_optim_fully_reshardable"],
    file="megatron/core/optimizer/distrib_optimizer.py",
    has="[state_key][param_world_start:param_world_end]",
    correction=f"{__name__}.skip_bucket_padding",
)
