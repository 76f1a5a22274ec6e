"""Let `--lean-steps` and `--skip-zero-advantages` omit work only in a training step that is known, or vouched for."""

from __future__ import annotations

import logging
from argparse import Namespace

from trainer_hooks.frameworks.options.args import TRUST_STEP
from trainer_hooks.frameworks.releases.installed import Installed
from trainer_hooks.frameworks.releases.needs import Feature
from trainer_hooks.samples.zero_advantages import LEAN, SKIP

logger = logging.getLogger(__name__)

#: What must hold of a training step, so that each option trains the same weights.
_ZEROS = (
    "samples whose advantage is zero add nothing to the gradient, and do not change the advantages or loss weights of "
    "the others"
)
_PASSES = (
    "the reference model's logprobs reach the gradient only through --kl-coef and --kl-loss-coef, and omitting the "
    "passes for reference and old logprobs changes no other state"
)


def gate_omissions(installed: Installed, args: Namespace) -> bool:
    """Return whether this run may omit work. If not, turn off the options that would, and say why."""
    given = [flag for flag, is_given in ((LEAN, args.lean_steps), (SKIP, args.skip_zero_advantages)) if is_given]
    if not given and args.num_trainer_cells is None:  # Only a run with cells gets a hint on these options.
        return False
    obstacle = installed.obstacle(Feature.LEAN_STEPS)
    if obstacle and args.lean_steps:
        logger.warning("%s omits nothing, because %s. %s.", LEAN, obstacle, installed.alternatives())
        args.lean_steps = False
        given.remove(LEAN)
    if not installed.unread_files:
        return not obstacle
    options, files = " and ".join(given), ", ".join(installed.unread_files)
    condition = f"{_ZEROS}; and that {_PASSES}" if LEAN in given else _ZEROS
    differs = f"The training step of this {installed.version} is not one that the plugin knows, because of {files}."
    if given and args.trust_training_step:
        logger.warning(
            "%s With %s, you vouch that %s. Otherwise, %s would silently train other weights.",
            *(differs, TRUST_STEP, condition, options),
        )
    elif given:
        logger.warning(
            "%s So the run omits nothing for %s. To omit that work, add %s, with which you vouch that %s.",
            *(differs, options, TRUST_STEP, condition),
        )
        args.lean_steps = args.skip_zero_advantages = False
    return bool(args.trust_training_step) and not obstacle
