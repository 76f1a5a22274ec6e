"""Keep slime's weight updates from overwriting SGLang's separate draft model. This imports slime only inside its actors.

SGLang gives an update to the draft model too, whose loader takes the policy's first layers for its own.
"""

from __future__ import annotations

import importlib
import logging
from argparse import Namespace
from typing import Any

from trainer_hooks.frameworks.imported_names import replace_everywhere
from trainer_hooks.frameworks.launcher.framework_classes import derive_actor
from trainer_hooks.frameworks.option_view import view
from trainer_hooks.frameworks.slime_0_4.targets import SlimeTargets

logger = logging.getLogger(__name__)

#: SGLang 0.5.15 reads the first field, and 0.5.21 the second. Each ignores a field that it does not know.
_TARGET_ONLY = {"disable_draft_model": True, "selector": "target"}
_UPDATES = ("update_weights_from_tensor", "update_weights_from_distributed")


def keep_draft_model(args: Namespace) -> None:
    """Make the servers update only the policy, unless the draft model is its MTP head."""
    if (
        view(args)["sglang_speculative_draft_model_path"] in (None, view(args).hf_checkpoint)
        or args.enable_mtp_training
    ):
        return
    if args.update_weight_transport == "disk":
        logger.warning(
            "--update-weight-transport disk: SGLang loads the policy's files into the draft model too, which then "
            "guesses badly. Use nccl."
        )
    for owner in (SlimeTargets.manager, SlimeTargets.serving_cluster):
        derive_actor(owner, _with_target_only_engines)


def _with_target_only_engines(owner: type) -> type:
    class WithTargetOnlyEngines(owner):
        def __init__(self, *given: object, **named: object) -> None:
            module = importlib.import_module(SlimeTargets.init_engine.module)
            replace_everywhere(module, "SGLangEngine", target_only(module.SGLangEngine))
            super().__init__(*given, **named)

    return WithTargetOnlyEngines


def target_only(engine: type) -> type:
    """Derive a class from slime's `SGLangEngine` whose weight updates leave the draft model alone."""

    class SGLangEngine(engine):
        def _make_request(self, endpoint: str, payload: Any = None, *more: object, **named: object) -> Any:
            payload = payload | _TARGET_ONLY if endpoint in _UPDATES else payload
            return super()._make_request(endpoint, payload, *more, **named)

    return SGLangEngine
