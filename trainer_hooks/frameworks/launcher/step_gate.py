"""The gate for code in the trainer that we have not read.

Several cells, `--low-memory-logprobs`, `--lean-steps` and `--skip-zero-advantages` train the framework's weights only if
the trainer's code meets certain conditions. Where we have not read that code, the user must vouch for them.
"""

from __future__ import annotations

import logging
import os
from argparse import Namespace
from dataclasses import dataclass

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.frameworks.checkpoints.roles import options_by_role
from trainer_hooks.frameworks.options.args import TRUST_STEP
from trainer_hooks.frameworks.options.rules import CELLS, LOW_MEMORY
from trainer_hooks.frameworks.options.zero_advantages import trainer_functions
from trainer_hooks.frameworks.releases import training_step
from trainer_hooks.frameworks.releases.installed import Installed
from trainer_hooks.frameworks.seam.adapter import adapter
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.settings import Settings
from trainer_hooks.frameworks.seam.targets import Feature
from trainer_hooks.samples.zero_advantages import LEAN, SKIP

logger = logging.getLogger(__name__)

#: With this variable, slime's GLM-5 layers keep a quantized weight from one step to the next.
_CACHES_WEIGHTS = "MEGATRON_USE_SGLANG_SPARSE_MLA"
_FINDING = "the trainer of {} runs code that the plugin has not read: {}"
#: What must hold of the trainer's code, so that each option trains the same weights.
_INDEPENDENT = (
    "this code reduces nothing over the data-parallel group, which spans only one cell, and keeps no state between steps "
    "outside the model, the optimizer and floating-point values in `args`, because a heal copies nothing else"
)
_SOFTMAX = "the loss uses the model's logits only for the logprobs and the entropy of a plain softmax"
_ZEROS = (
    "samples whose advantage is zero add nothing to the gradient, and do not change the advantages or loss weights of "
    "the others"
)
_PASSES = (
    "the reference model's logprobs reach the gradient only through --kl-coef and --kl-loss-coef, and omitting their "
    "pass changes no other state"
)


@dataclass(frozen=True)
class UnreadCode:
    """The code in a run's trainer that we have not read, in the words of a message.

    Attributes:
        step: The framework's edited files and the --spec. These could depend on any work that a rollout omits.
        functions: The script's functions with their options. `options/lean_steps.py` keeps the work that each can read.
    """

    step: tuple[str, ...]
    functions: tuple[str, ...]

    def __bool__(self) -> bool:
        return bool(self.step or self.functions)

    def __str__(self) -> str:
        return ", ".join(self.step + self.functions)


def unread_code(installed: Installed, args: Namespace) -> UnreadCode:
    """Return the unread code of all roles. This changes and prints nothing.

    It ignores --trust-training-step, which vouches only for the options that a command names. So a feature may be on by
    default only if this finds no code that concerns it.
    """
    step, functions = list(installed.unread_files), []
    for options in options_by_role(args).values():
        if (spec := view(options).spec) and not training_step.is_known_function(".".join(spec)):
            step.append(f"--spec {' '.join(spec)}")
        elif spec and (os.environ | (view(options).train_env_vars or {})).get(_CACHES_WEIGHTS) == "1":
            step.append(f"--spec {' '.join(spec)} with {_CACHES_WEIGHTS}=1")
        for flag, path in trainer_functions(options).items():
            if not training_step.is_known_function(str(path)):
                functions.append(f"{flag} {path}")
    return UnreadCode(tuple(dict.fromkeys(step)), tuple(dict.fromkeys(functions)))


def refuse_unread_code(installed: Installed, args: Namespace) -> None:
    """Raise ConfigError if several cells or --low-memory-logprobs would run unread code, unless the user vouches for it."""
    gated = []
    if (args.num_trainer_cells or 1) > 1 and not Settings(args).has_native_trainer:
        gated.append((f"{CELLS} {args.num_trainer_cells}", _INDEPENDENT, "use one cell"))
    if args.low_memory_logprobs and not adapter().has_fused_logprobs:
        gated.append((LOW_MEMORY, _SOFTMAX, "leave the option out"))
    if not gated or view(args).debug_rollout_only or not (unread := unread_code(installed, args)):
        return
    finding = _FINDING.format(installed.version, unread)
    if not args.trust_training_step:
        raise ConfigError(
            f"{feature} cannot run this: {finding}. Check that {condition}. Then add {TRUST_STEP}, or else {remedy}"
            for feature, condition, remedy in gated
        )
    for feature, condition, _ in gated:
        _warn_of_trust(finding, condition, feature)


def gate_omissions(installed: Installed, args: Namespace) -> bool:
    """Return whether this run may omit work. If not, turn off the options that would, and say why."""
    given = [flag for flag, is_given in ((LEAN, args.lean_steps), (SKIP, args.skip_zero_advantages)) if is_given]
    if not given and args.num_trainer_cells is None:  # Only a run with cells gets a hint on these options.
        return False
    if obstacle := installed.obstacle(Feature.LEAN_STEPS):
        for flag in given:
            logger.warning("%s omits nothing, because %s. %s.", flag, obstacle, installed.alternatives())
        args.lean_steps = args.skip_zero_advantages = False
        return False
    if not (unread := unread_code(installed, args).step):
        return True
    if not given:
        return False
    options = " and ".join(given)
    condition = f"{_ZEROS}; and that {_PASSES}" if LEAN in given else _ZEROS
    finding = _FINDING.format(installed.version, ", ".join(unread))
    if args.trust_training_step:
        _warn_of_trust(finding, condition, options)
        return True
    logger.warning(
        "The run omits nothing for %s, because %s. To omit that work, add %s, with which you vouch that %s.",
        *(options, finding, TRUST_STEP, condition),
    )
    args.lean_steps = args.skip_zero_advantages = False
    return False


def _warn_of_trust(finding: str, condition: str, options: str) -> None:
    logger.warning(
        "The run uses %s, although %s. With %s, you vouch that %s. Otherwise, the run silently trains other weights.",
        *(options, finding, TRUST_STEP, condition),
    )
