"""Keep slime's weight updates from overwriting SGLang's separate draft model.

SGLang gives an update to the draft model too, whose loader takes the policy's first layers for its own.
"""

from __future__ import annotations

from argparse import Namespace
from typing import Any

from trainer_hooks.frameworks.options.inherited_faults import has_separate_draft_model
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.slime.framework_classes import prepare_actor, replace_engine
from trainer_hooks.frameworks.slime.targets import SlimeTargets

#: SGLang 0.5.15 reads the first field, and 0.5.21 the second. Each ignores a field that it does not know.
_TARGET_ONLY = {"disable_draft_model": True, "selector": "target"}
_UPDATES = ("update_weights_from_tensor", "update_weights_from_distributed")


def configured_models(args: Namespace) -> list[Any]:
    """Return the models of --sglang-config, with the defaults that slime takes from the command line."""
    from slime.backends.sglang_utils.sglang_config import SglangConfig

    models: list[Any] = SglangConfig.from_yaml(args.sglang_config).models
    for model in models:
        model.resolve(args)
    return models


def has_draft_model(args: Namespace) -> bool:
    """Return whether a server that gets weight updates has a separate draft model, also through --sglang-config."""
    if view(args).debug_train_only:
        return False
    if not view(args).sglang_config:
        return has_separate_draft_model(args, {})
    groups = [group for model in configured_models(args) if model.update_weights for group in model.server_groups]
    return any(
        has_separate_draft_model(args, group.overrides) for group in groups if group.worker_type != "placeholder"
    )


def keep_draft_model(args: Namespace) -> None:
    """Make the servers update only the policy, unless the draft model is its MTP head."""
    if has_draft_model(args):
        for owner in (SlimeTargets.manager, SlimeTargets.serving_cluster):
            prepare_actor(owner, lambda: replace_engine(target_only(SlimeTargets.init_engine.owner)))


def target_only(engine: type) -> type:
    """Derive a class from slime's `SGLangEngine` whose weight updates leave a separate draft model alone."""

    class SGLangEngine(engine):
        def _make_request(self, endpoint: str, payload: Any = None, *more: object, **named: object) -> Any:
            if endpoint in _UPDATES and has_separate_draft_model(self.args, self.sglang_overrides):
                payload = payload | _TARGET_ONLY
            return super()._make_request(endpoint, payload, *more, **named)

    return SGLangEngine
