"""Make a trainer's model compute the exact forward pass of `--true-on-policy`, with gradients from its own modules.

A layer runs our kernels in the forward pass. It runs its own modules only in the backward pass, on the same input and
with the same experts. That is full activation recomputation, so it replaces megatron-core's recomputation.
"""

from __future__ import annotations

import contextlib
import copy
import functools
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor

from megatron_rollout.config.flags import raise_if
from megatron_rollout.kernels.exact.products import product
from megatron_rollout.model.architecture import Architecture, MoEConfig
from megatron_rollout.model.exact.coverage import exact_problems
from megatron_rollout.model.exact.layer import ExactLayer, Step, inverse_frequencies, normed
from megatron_rollout.model.exact.ranks import Ranks
from megatron_rollout.model.exact.weights import check_class, read_weights
from megatron_rollout.patches import patch, patched

#: The most by which a layer's two forward passes may differ, as a fraction of what the layer adds to a typical token.
_TOLERANCE = 0.1


def exact_layer(layer: Any, architecture: Architecture, tp: Any) -> ExactLayer:
    """Return the exact version of a megatron-core decoder layer whose TP group is `tp`."""
    cp = layer.pg_collection.cp if layer.config.context_parallel_size > 1 else None
    ranks = Ranks(tp, layer.config.sequence_parallel, getattr(layer.mlp, "ep_group", None), cp)
    return ExactLayer(architecture, read_weights(layer, architecture), ranks)


def make_exact(model: Any, architecture: Architecture, *, is_on: Callable[[], bool] = lambda: True) -> None:
    """Patch an unwrapped `GPTModel`, or one of its pipeline chunks, to run the forward pass of `--true-on-policy`.

    While `is_on` returns false, the model runs its own forward pass. Raises ConfigError for an unsupported model.
    """

    def switched(ordinary: Callable[..., Any], exact: Callable[..., Any]) -> Callable[..., Any]:
        return lambda *given, **named: (exact if is_on() else ordinary)(*given, **named)

    check_class(model, "the model")
    tp, decoder = model.decoder.pg_collection.tp, model.decoder
    raise_if(exact_problems(architecture, tp=tp.size()))
    raise_if(f"--true-on-policy {problem}" for problem in _problems(model, architecture))
    for layer in decoder.layers:
        exact = _Layer(layer, exact_layer(layer, architecture, tp))
        patch(layer, "forward", switched(layer.forward, exact), reason="Run the exact layer.")
    if (norm := decoder.final_layernorm) is not None:
        check_class(norm, "the final norm")
        exact_norm = functools.partial(_final_norm, norm.forward, norm.weight, architecture)
        patch(norm, "forward", switched(norm.forward, exact_norm), reason="Run the exact final norm.")
    if model.post_process:
        check_class(head := model.output_layer, "the output layer")
        exact_logits = functools.partial(_logits, head._forward_impl, tp)
        patch(head, "_forward_impl", switched(head._forward_impl, exact_logits), reason="Compute exact logits.")
    config = copy.copy(decoder.config)
    config.recompute_granularity = None
    patch(decoder, "config", config, reason="The exact layers recompute their activations themselves.")


def _problems(model: Any, a: Architecture) -> Iterator[str]:
    config = model.config
    actual = getattr(getattr(model, "rotary_pos_emb", None), "inv_freq", None)
    wanted = inverse_frequencies(a)
    if actual is None or actual.shape != wanted.shape or not torch.allclose(actual.cpu().double(), wanted, 1e-4, 0.0):
        yield "needs the RoPE of --hf-checkpoint; check --rotary-base, --rotary-percent and --use-rope-scaling"
    sizes = {
        "hidden_size": a.hidden_size,
        "num_attention_heads": a.num_heads,
        "kv_channels": a.head_dim,
        "layernorm_zero_centered_gamma": a.centered_norms,
        "attention_output_gate": a.gated_attention,
    }
    for name, value in sizes.items():
        if (given := getattr(config, name, False)) != value:  # An older megatron-core has no output gates.
            yield f"needs {name} {value}, as in --hf-checkpoint, but the trainer has {given}"


class _Recomputed(torch.autograd.Function):
    """Return `exact(x)`, and in the backward pass call `backward(x, grad)`, which must accumulate into `x.grad`."""

    @staticmethod
    def forward(
        ctx: Any, exact: Callable[[Tensor], Tensor], backward: Callable[[Tensor, Tensor], None], x: Tensor, _: Tensor
    ) -> Tensor:
        ctx.run_backward = backward
        ctx.save_for_backward(x)
        return exact(x)

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[None, None, Tensor | None, None]:
        x = ctx.saved_tensors[0].detach().requires_grad_()
        with torch.enable_grad():
            ctx.run_backward(x, grads[0])
        return None, None, x.grad, None


def _recomputed(exact: Callable[[Tensor], Tensor], backward: Callable[[Tensor, Tensor], None], x: Tensor) -> Tensor:
    if not torch.is_grad_enabled():
        return exact(x)
    # The last argument makes the backward pass run even if everything before `x` is frozen.
    return _Recomputed.apply(exact, backward, x, torch.empty(0, requires_grad=True))


class _Layer:
    """Replaces a `TransformerLayer`'s `forward`: exact kernels give the output, and the layer's modules the gradient."""

    def __init__(self, module: Any, exact: ExactLayer) -> None:
        self._module, self._ordinary, self._exact = module, module.forward, exact
        self._compared = False

    def __call__(self, hidden_states: Tensor, **options: Any) -> tuple[Tensor, None]:
        chosen = expected = None
        compare = torch.is_grad_enabled() and not self._compared
        self._compared |= compare

        def exact(x: Tensor) -> Tensor:
            nonlocal chosen, expected
            out = x.clone(memory_format=torch.contiguous_format)
            residual = out.view(-1, x.shape[-1])
            update, chosen = self._exact(residual, None, self._step(x, options.get("packed_seq_params")))
            residual += update
            expected = out.clone() if compare else None  # A pipeline stage frees its output.
            return out

        def backward(x: Tensor, grad: Tensor) -> None:
            with self._routed(chosen):
                out, _ = self._ordinary(x, **options)
                if expected is not None:
                    self._compare(x.detach(), out.detach(), expected)
                torch.autograd.backward(out, grad)

        return _recomputed(exact, backward, hidden_states), None

    def _step(self, x: Tensor, packing: Any) -> Step:
        """Return the `Step` for the sequences in `x` [tokens, batch, hidden]. It is cached on `packing` for other layers."""
        layer, (heads, kv_heads) = self._exact, self._exact.heads
        cp = layer.ranks.cp
        describe = functools.partial(Step.of_sequences, layer.architecture, group=heads // kv_heads, like=x, cp=cp)
        tokens = len(x) * (layer.ranks.size if layer.ranks.sequence_parallel else 1) * (cp.size() if cp else 1)
        if packing is None or packing.qkv_format != "thd":
            return describe([tokens] * x.shape[1], batch=x.shape[1])
        if not hasattr(packing, "exact_step"):
            bounds = packing.cu_seqlens_q if packing.cu_seqlens_q_padded is None else packing.cu_seqlens_q_padded
            lengths = bounds.diff().tolist()
            packing.exact_step = describe([length for length in (*lengths, tokens - sum(lengths)) if length])
        return packing.exact_step

    def _routed(self, chosen: Tensor | None) -> contextlib.AbstractContextManager[object]:
        """Return a context in which the layer's own router selects the experts `chosen` by the exact forward pass.

        Otherwise the router's rounding could decide a near-tie differently.
        """
        experts = self._exact.architecture.experts
        if chosen is None or experts is None:
            return contextlib.nullcontext()
        reason = "Differentiate the experts of the exact forward pass."
        if hasattr(router := self._module.mlp.router, "replayed"):
            return patched(router, "replayed", chosen, reason=reason)
        forced = functools.partial(_given_routing, experts, chosen)
        return patched(
            "megatron.core.transformer.moe.router", "topk_routing_with_score_function", forced, reason=reason
        )

    def _compare(self, x: Tensor, ordinary: Tensor, exact: Tensor) -> None:
        """Raise RuntimeError if the trainer's own layer and the exact layer differ by more than rounding.

        That happens if a model option that we do not know changes the trainer's layer. Its gradient would then be wrong.
        """
        error, update, size = (t.float().norm(dim=-1) for t in (ordinary - exact, exact - x, exact))
        wrong = error > _TOLERANCE * update + 2 * torch.finfo(x.dtype).eps * size
        if 2 * int(wrong.sum()) > wrong.numel():
            raise RuntimeError(
                f"--true-on-policy: the trainer's layer {self._module.layer_number} differs from that of --hf-checkpoint "
                f"by {float((error / update).nanmedian()):.0%} in its output, so its gradient would be wrong; "
                "check that Megatron's model options match the checkpoint's config.json"
            )


def _given_routing(
    experts: MoEConfig, chosen: Tensor, logits: Tensor, *_: object, dense_output: bool = False, **__: object
) -> tuple[Tensor, Tensor]:
    """Return the routing weights of the `chosen` experts, in the format of `topk_routing_with_score_function`."""
    if experts.sigmoid:
        scores = logits.float().sigmoid().gather(1, chosen)
        scores = scores / (scores.sum(1, keepdim=True) + 1e-20)
    elif experts.normalized:
        scores = logits.float().gather(1, chosen).softmax(1)
    else:
        scores = logits.float().softmax(1).gather(1, chosen)
    scores = (scores * experts.scale).to(logits.dtype)
    if dense_output:
        return scores, chosen
    selected = torch.zeros_like(logits, dtype=torch.bool).scatter_(1, chosen, True)
    return torch.zeros_like(logits).scatter(1, chosen, scores), selected


def _final_norm(ordinary: Callable[[Tensor], Tensor], weight: Tensor, a: Architecture, x: Tensor) -> Tensor:
    return _recomputed(lambda x: normed(a, x.contiguous(), None, weight), lambda x, grad: ordinary(x).backward(grad), x)


def _logits(ordinary: Callable[..., Tensor], tp: Any, input: Tensor, weight: Tensor, **options: Any) -> Tensor:
    """Compute the output layer's logits with the exact kernel.

    With gradients enabled, the ordinary matmul runs first to build the autograd graph, and its result is overwritten.
    That is safe, because a matmul's gradient does not depend on its result.
    """
    x = Ranks(tp, options["sequence_parallel"]).all_tokens(input.detach())
    differentiable = torch.is_grad_enabled()
    out = ordinary(input=input, weight=weight, **options) if differentiable else x.new_empty(*x.shape[:-1], len(weight))
    if out.numel():
        product(x.flatten(0, -2), weight.detach(), out=out.data.view(-1, len(weight)))
    return out
