"""Correct or refuse the options with which the framework alone computes a wrong result.

Each adapter lists the faults of its release. A fault is recognized by the framework's source, so a fork or a later commit
that has upstream's correction is neither patched nor refused.
"""

from __future__ import annotations

import importlib.util
from argparse import Namespace
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from megatron_rollout.config.flags import raise_if
from trainer_hooks.frameworks.adapter import adapter
from trainer_hooks.frameworks.checkpoints.roles import options_by_role
from trainer_hooks.frameworks.init_hooks import add_init_hook
from trainer_hooks.frameworks.option_view import view
from trainer_hooks.frameworks.options.zero_advantages import is_built_in_tis

#: The rewards whose graders look for the box, or for another marker, in what the prefix `boxed_` has left of a response.
_GRADED_WITHOUT_BOX = ("boxed_math", "boxed_deepscaler", "boxed_gemma_math", "boxed_dapo")


@dataclass(frozen=True, kw_only=True)
class Fault:
    """A wrong result of a release. It has either a `remedy` for its refusal, or a `correction`.

    Attributes:
        options: The options that cause it, as the user reads them. `applies` tests a role's options for them.
        upstream: The pull request that describes it.
        file: The file with the fault, from the checkout's root.
        has: Text of that file which upstream's correction removes. Otherwise `lacks` is text that it adds.
        correction: The path of the init hook that corrects it in each train actor.
    """

    options: str
    effect: str
    upstream: str
    applies: Callable[[Namespace], object]
    file: str
    has: str = ""
    lacks: str = ""
    remedy: str = ""
    correction: str = ""

    def is_in_source(self) -> bool:
        package, _, rest = self.file.partition("/")
        spec = importlib.util.find_spec(package)
        files = (Path(folder, rest) for folder in (spec and spec.submodule_search_locations) or ())
        source = b"".join(file.read_bytes() for file in files if file.is_file())
        return self.has.encode() in source if self.has else self.lacks.encode() not in source


def handle_inherited_faults(args: Namespace) -> None:
    """Add the corrections that this run needs. Raise ConfigError for the faults that we do not correct."""
    roles = options_by_role(args).values()
    faults = [fault for fault in adapter().faults if any(map(fault.applies, roles)) and fault.is_in_source()]
    raise_if(
        f"{fault.options}: in this {adapter().package}, {fault.effect} ({fault.upstream}); {fault.remedy}"
        for fault in faults
        if not fault.correction
    )
    for fault in faults:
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


def grades_without_box(file: str, remedy: str) -> Fault:
    """Return the fault of the rewards with the prefix `boxed_` in `file`, which both frameworks have had."""
    return Fault(
        options="--rm-type boxed_math, boxed_deepscaler or boxed_dapo",
        effect="the box is removed before the grader looks for the answer, so right answers count as wrong",
        upstream="radixark/miles#4443",
        applies=lambda args: view(args).rm_type in _GRADED_WITHOUT_BOX and not view(args).custom_rm_path,
        file=file,
        has='"boxed_"):\n        response = ',
        remedy=remedy,
    )


def experts_without_ep(remedy: str) -> Fault:
    """Return the fault of the Megatron in both frameworks' older images, which reduces such experts like dense weights."""

    def applies(args: Namespace) -> bool:
        options = view(args)
        has_own_tp = options.expert_tensor_parallel_size not in (None, options.tensor_model_parallel_size)
        trains_experts = options["num_experts"] and not options.lora_rank
        return bool(has_own_tp and options.expert_model_parallel_size == 1 and trains_experts)

    return Fault(
        options="--expert-model-parallel-size 1 with an --expert-tensor-parallel-size other than the TP size",
        effect="Megatron does not sum the experts' gradients over the TP ranks",
        upstream="megatron-core 0.19.2 has the correction",
        applies=applies,
        file="megatron/core/tensor_parallel/layers.py",
        has="not (self.is_expert and self.expert_parallel)",
        remedy=f"raise --expert-model-parallel-size, or {remedy}",
    )
