"""Let a response with routing replay continue behind a router that drops `routed_experts_start_len`.

slime v0.4.0 asks only for the routed experts that it does not have yet, and fails if it gets them all. The released
sglang-router does not forward that field, and rollouts that run ahead or migrate would end the run there.
"""

from __future__ import annotations

import base64
from argparse import Namespace
from typing import Any

from megatron_rollout.patches import Original
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.slime.targets import SlimeTargets

_EXPERT_BYTES = 4


def drop_known_experts(args: Namespace) -> None:
    """Patch the framework's rollout module, so that a reply has only the experts asked for. A second call does nothing."""
    options, target = view(args), SlimeTargets.post
    if not options["use_rollout_routing_replay"] or getattr(target.get(), "drops_known_experts", False):
        return
    row_bytes = options["num_layers"] * options["moe_router_topk"] * _EXPERT_BYTES

    @target.wrapper()
    async def post_and_slice(post: Original, url: str, payload: Any, *more: object, **named: object) -> Any:
        """Cut a reply's routed experts as the server would have, if the router has dropped the request's offset."""
        reply = await post(url, payload, *more, **named)
        if (start := payload.get("routed_experts_start_len")) and (meta := reply["meta_info"]).get("routed_experts"):
            experts = base64.b64decode(meta["routed_experts"])
            if len(experts) == (meta["prompt_tokens"] + meta["completion_tokens"] - 1) * row_bytes:
                meta["routed_experts"] = base64.b64encode(experts[start * row_bytes :]).decode()
        return reply

    vars(target.get())["drops_known_experts"] = True
