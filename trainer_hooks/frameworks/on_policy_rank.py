"""`--true-on-policy` in a train actor of slime or Miles: exact layers, exact logprobs, and their largest difference.

Both frameworks call `install` through `--custom-megatron-init-path`, before they build the model.
"""

from __future__ import annotations

import functools
import importlib
import logging
import sys
from argparse import Namespace
from collections.abc import Callable, Mapping, Sequence
from itertools import accumulate
from types import ModuleType
from typing import Any

import torch
import torch.distributed as dist
from megatron.core import parallel_state as mpu
from megatron.core.utils import unwrap_model
from torch import Tensor

from megatron_rollout.device import device
from megatron_rollout.model.exact.agreement import compare_in_job
from megatron_rollout.model.hf_config import read_architecture
from megatron_rollout.patches import patch, require
from megatron_rollout.types import GREEDY_BELOW
from trainer_hooks.frameworks.rank_process import keep_router_biases_in_float32

logger = logging.getLogger(__name__)

_METRIC = "train_rollout_logprob_max_diff"


def install(args: Namespace) -> None:
    """Patch the framework in this process, after running the script's own `--custom-megatron-init-path`."""
    framework = args.true_on_policy_framework
    if args.given_megatron_init_path:
        importlib.import_module(f"{framework}.utils.misc").load_function(args.given_megatron_init_path)(args)
    _patch_setup(framework)


def try_patches(framework: str) -> None:
    """Apply the patches without a model, for `doctor`. Raises if one does not fit the framework."""
    _Logprobs(vocab_size=0).install(framework, _patch_setup(framework))


def _patch_setup(framework: str) -> ModuleType:
    model = importlib.import_module(f"{framework}.backends.megatron_utils.model")
    keep_router_biases_in_float32()

    @functools.wraps(model.setup_model_and_optimizer)
    def setup_exact_model(args: Namespace, role: str = "actor", **options: object) -> Any:
        from megatron_rollout.model.exact.probe import fingerprint
        from megatron_rollout.model.exact.training import make_exact

        built = setup(args, role, **options)
        if role == "actor":
            architecture = read_architecture(args.hf_checkpoint)
            for chunk in unwrap_model(built[0]):
                make_exact(chunk, architecture)
            compare_in_job(f"trainer rank {dist.get_rank()}", fingerprint(architecture, args.params_dtype))
            _Logprobs(architecture.vocab_size).install(framework, model)
        return built

    setup = patch(
        model,
        "setup_model_and_optimizer",
        setup_exact_model,
        reason="Give the policy the rollout's forward pass.",
        params=("args", "role"),
    )
    return model


def _around(ordinary: Callable[..., Any], wrapper: Callable[..., Any]) -> Callable[..., Any]:
    return functools.wraps(ordinary)(functools.partial(wrapper, ordinary))


class _Logprobs:
    """Replaces the values of the framework's logprobs, and keeps their gradient."""

    def __init__(self, vocab_size: int) -> None:
        self._vocab_size = vocab_size
        self._latest: list[Tensor] = []
        self._differences: list[Tensor] = []

    def install(self, framework: str, model: ModuleType) -> None:
        name = "get_log_probs_and_entropy"
        ordinary = require(
            f"{framework}.backends.megatron_utils.actor",
            "get_log_probs_and_entropy",
            reason="Compute logprobs as the rollout does.",
            params=("logits", "args", "unconcat_tokens", "total_lengths", "response_lengths"),
        )
        exact = _around(ordinary, self._compute)
        for path, module in list(sys.modules.items()):  # Several modules have imported it by name.
            if path.partition(".")[0] == framework and vars(module).get(name) is ordinary:
                patch(module, "get_log_probs_and_entropy", exact, reason="Compute logprobs as the rollout does.")
        loss, step = _around(model.loss_function, self._loss), _around(model.train_one_step, self._step)
        patch(model, "loss_function", loss, reason="Compare the logprobs with the rollout's.")
        patch(model, "train_one_step", step, reason="Report the largest difference from the rollout's logprobs.")

    def _compute(self, ordinary: Callable[..., Any], logits: Tensor, **options: Any) -> Any:
        self._latest = self._exact(logits.detach(), **options)
        result = ordinary(logits, **options)
        columns = result[1] if isinstance(result, tuple) else result
        pairs = zip(self._latest, columns["log_probs"], strict=True)
        columns["log_probs"] = [exact + (own - own.detach()) if own.requires_grad else exact for exact, own in pairs]
        return result

    def _exact(
        self,
        logits: Tensor,
        *,
        args: Namespace,
        unconcat_tokens: Sequence[Tensor],
        total_lengths: Sequence[int],
        response_lengths: Sequence[int],
        top_p_token_ids: Sequence[Any] | None = None,
        top_p_token_offsets: Sequence[Any] | None = None,
        **_: object,
    ) -> list[Tensor]:
        """Return each response's logprobs from `logits`, which are [1, pack, vocabulary / TP] or have a row per sample."""
        from megatron_rollout.kernels.exact.logprobs import exact_logprobs

        group, flat = mpu.get_tensor_model_parallel_group(), logits.flatten(0, 1)
        starts = range(0, len(flat), logits.shape[1]) if len(logits) > 1 else accumulate(total_lengths, initial=0)
        spans = [
            slice(start + total - response - 1, start + total - 1)
            for start, total, response in zip(starts, total_lengths, response_lengths, strict=False)
        ]
        targets = flat.new_zeros(len(flat), dtype=torch.long)
        for span, tokens, response in zip(spans, unconcat_tokens, response_lengths, strict=True):
            targets[span] = tokens[len(tokens) - response :]
        keep = None
        if top_p_token_ids is not None and top_p_token_offsets is not None:
            keep = torch.ones_like(flat, dtype=torch.bool)
            for span, ids, offsets in zip(spans, top_p_token_ids, top_p_token_offsets, strict=True):
                _keep_nuclei(keep[span], ids, offsets, group.rank() * flat.shape[1])
        temperature = args.rollout_temperature if args.rollout_temperature >= GREEDY_BELOW else 1.0
        temperatures = flat.new_full((len(flat),), temperature, dtype=torch.float32)
        found = exact_logprobs(flat, targets, temperatures, self._vocab_size, keep=keep, group=group)
        return [found[span] for span in spans]

    def _loss(
        self, ordinary: Callable[..., Any], args: Namespace, batch: Mapping[str, Any], *rest: object, **options: object
    ) -> Any:
        self._latest = []
        result = ordinary(args, batch, *rest, **options)
        trained = batch.get("log_probs") or self._latest  # The old logprobs, as in the framework's mean difference.
        if trained and batch.get("rollout_log_probs"):
            difference = (torch.cat(trained) - torch.cat(batch["rollout_log_probs"])).abs()
            self._differences.append(difference.where(torch.cat(batch["loss_masks"]).bool(), 0.0))
        return result

    def _step(self, ordinary: Callable[..., Any], *arguments: object, **options: object) -> Any:
        self._differences = []
        result = ordinary(*arguments, **options)
        if result[0]:  # Only the last pipeline stage has metrics, and only for a step that it has taken.
            largest = torch.cat([torch.full((1,), -1.0, device=device()), *self._differences]).max()[None]
            dist.all_reduce(largest, op=dist.ReduceOp.MAX, group=mpu.get_data_parallel_group())
            if not largest < 0:
                result[0][_METRIC] = float(largest)
                if mpu.get_data_parallel_rank() == mpu.get_tensor_model_parallel_rank() == 0:
                    logger.info("--true-on-policy: logprobs differ from the rollout's by at most %g", float(largest))
        return result


def _keep_nuclei(keep: Tensor, ids: Any, offsets: Any, first: int) -> None:
    """Restrict each row of `keep` that has a top-p nucleus to it. `first` is the token of this rank's first column."""
    sizes = torch.as_tensor(offsets, dtype=torch.long, device=keep.device)[: len(keep) + 1].diff()
    rows = torch.repeat_interleave(sizes)
    columns = torch.as_tensor(ids, dtype=torch.long, device=keep.device)[: len(rows)] - first
    ours = (columns >= 0) & (columns < keep.shape[1])
    keep[: len(sizes)] = (sizes == 0)[:, None]
    keep[rows[ours], columns[ours]] = True
