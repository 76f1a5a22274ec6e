"""The wrong results of slime v0.3.1 that v0.4.0 has corrected, and our correction of the one that stock scripts meet."""

from __future__ import annotations

from argparse import Namespace
from typing import Any

from megatron_rollout.patches import patch
from trainer_hooks.frameworks.option_view import view
from trainer_hooks.frameworks.options.inherited_faults import Fault, experts_without_ep
from trainer_hooks.frameworks.slime_0_4 import faults as newer

_UPGRADE = "use slime v0.4.0"


def _has_kl_term(args: Namespace) -> bool:
    return bool(args.kl_coef or (args.use_kl_loss and args.kl_loss_coef))


def sum_gathered_gradients(args: Namespace) -> None:
    """Give the input of a linear-attention layer the sum of its gradients on all CP ranks.

    Each rank runs that layer on the whole sequence, but keeps only its own outputs, and so has only a part of the gradient.
    """
    import torch

    def backward(context: Any, *parts: torch.Tensor) -> tuple[torch.Tensor, None]:
        torch.distributed.all_reduce(total := torch.stack(parts), group=context.group)
        return total[context.rank], None

    gather = "slime_plugins.models.hf_attention._AllGatherForDuplicatedComputation"
    patch(
        gather, "backward", staticmethod(backward), reason="Sum a linear-attention layer's gradient over the CP ranks."
    )


FAULTS = (
    *newer.FAULTS,
    experts_without_ep(_UPGRADE),
    Fault(
        options="--context-parallel-size with Qwen3.5 or Qwen3-Next",
        effect="the gradient that a linear-attention layer passes to another rank's tokens is lost",
        upstream="THUDM/slime#2443",
        applies=lambda args: view(args).context_parallel_size > 1 and view(args).spec,
        file="slime_plugins/models/hf_attention.py",
        has="return grads[ctx.rank], None",
        correction=f"{__name__}.sum_gathered_gradients",
    ),
    Fault(
        options="--eps-clip-c",
        effect="the loss ignores that option",
        upstream="THUDM/slime#2247",
        applies=lambda args: args.eps_clip_c is not None,
        file=newer.LOSS,
        lacks="args.eps_clip_c",
        remedy=f"{_UPGRADE}, or leave it out",
    ),
    Fault(
        options="--rollout-top-p with a KL term",
        effect="the reference model's logprobs are renormalized over the policy's nucleus",
        upstream="THUDM/slime#2434",
        applies=lambda args: args.rollout_top_p != 1 and _has_kl_term(args),
        file="slime/backends/megatron_utils/actor.py",
        lacks="use_rollout_top_p_replay=False",
        remedy=f"{_UPGRADE}, or --rollout-top-p 1",
    ),
    Fault(
        options="--normalize-advantages with --context-parallel-size",
        effect="each CP rank whitens its own part of a sample",
        upstream="THUDM/slime#2235",
        applies=lambda args: args.normalize_advantages and view(args).context_parallel_size > 1,
        file=newer.LOSS,
        has="dp_group = mpu.get_data_parallel_group()",
        remedy=f"{_UPGRADE}, or --context-parallel-size 1",
    ),
    Fault(
        options="The --spec of GLM-5",
        effect="the trainer's indexer gets queries without their RMSNorm, so it chooses other keys than the servers",
        upstream="THUDM/slime#2262",
        applies=lambda args: "slime_plugins.models.glm5.glm5" in (view(args).spec or ()),
        file="slime_plugins/models/glm5/glm5.py",
        has="self.wq_b(q_compressed)",
        remedy=_UPGRADE,
    ),
)
