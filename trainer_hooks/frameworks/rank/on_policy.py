"""`--true-on-policy` in a train actor: exact layers, exact logprobs, and their largest difference.

The framework calls `patch_actor` through `--custom-megatron-init-path`, before it builds the model.
"""

from __future__ import annotations

import logging
import warnings
from argparse import Namespace
from collections.abc import Mapping
from typing import Any

import torch
import torch.distributed as dist
from megatron.core import parallel_state as mpu
from megatron.core.utils import unwrap_model
from torch import Tensor

from megatron_rollout.model.exact.agreement import compare_in_job
from megatron_rollout.model.exact.replicas import keep_replicas_equal
from megatron_rollout.model.hf_config import read_architecture
from megatron_rollout.model.rope_tables import use_checkpoint_rope
from megatron_rollout.patches import Original, wrapper_of
from megatron_rollout.runtime.device import device
from megatron_rollout.types import GREEDY_BELOW
from trainer_hooks.frameworks.rank.process import keep_router_biases_in_float32
from trainer_hooks.frameworks.rank.responses import Responses, unknown_arguments
from trainer_hooks.frameworks.seam.adapter import adapter
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.settings import Settings

logger = logging.getLogger(__name__)

_METRIC = "train_rollout_logprob_max_diff"
_DIFFERENCE = "--true-on-policy: logprobs differ from the rollout's by at most %g"
_UNEXPECTED = ", although the samples come from the current weights; check the weight updates and your hooks"
_TOP_P_ARGUMENTS = ("top_p_token_ids", "top_p_token_offsets")
_UNKNOWN_SOFTMAX = (
    "--true-on-policy does not know the argument {} of get_log_probs_and_entropy, which may change the softmax. The "
    "trainer keeps the framework's logprobs, which can differ from the rollout's in their last bits"
)


def patch_actor(args: Namespace) -> None:
    """Patch the framework in this train actor's process for --true-on-policy."""
    keep_router_biases_in_float32()

    @adapter().targets.setup_model.wrapper()
    def setup_exact_model(original: Original, given: Namespace, role: str = "actor", **options: object) -> Any:
        """Make the policy exact."""
        from megatron_rollout.model.exact.probe import fingerprint
        from megatron_rollout.model.exact.training import make_exact

        built = original(given, role, **options)
        if role == "actor":
            architecture = read_architecture(view(args).hf_checkpoint)
            # Only a KL term and the frameworks' own checks compare the reference model with the policy.
            is_compared = bool(view(args).kl_coef or view(args).kl_loss_coef or view(args).ci_test)
            logprobs = _Logprobs(args, architecture.vocab_size, exact_reference=is_compared)
            chunks, optimizer = unwrap_model(built[0]), built[1]
            for chunk in chunks:
                use_checkpoint_rope(chunk, architecture)
                make_exact(chunk, architecture, is_on=lambda: logprobs.is_on)
            if optimizer is not None:
                keep_replicas_equal(optimizer, chunks, mpu.get_tensor_model_parallel_group())
            ours = fingerprint(architecture, view(args).params_dtype, tp=mpu.get_tensor_model_parallel_world_size())
            compare_in_job(f"trainer rank {dist.get_rank()}", ours)
            logprobs.install()
        return built


class _Logprobs:
    """Replaces the values of the framework's logprobs with exact ones, and keeps the framework's gradient.

    `is_on` says whether the current forward pass is exact.
    """

    def __init__(self, args: Namespace, vocab_size: int, *, exact_reference: bool = True) -> None:
        self._args = args
        self._responses = Responses()
        self._exact_reference = exact_reference
        self._vocab_size = vocab_size
        self.is_on = True
        self._latest: list[Tensor] = []
        self._differences: list[Tensor] = []
        self._has_old_logprobs = False

    def install(self) -> None:
        for module in self._responses.users:
            wrapper_of(module, "get_log_probs_and_entropy")(self._compute)
        adapter().targets.loss_function.wrapper()(self._loss)
        adapter().targets.train_one_step.wrapper()(self._step)
        adapter().targets.forward_only.wrapper()(self._forward_only)

    def _forward_only(self, ordinary: Original, *arguments: object, **options: object) -> Any:
        """Leave the reference model its own kernels."""
        self.is_on = self._exact_reference or options.get("store_prefix") != "ref_"
        return ordinary(*arguments, **options)

    def _compute(self, ordinary: Original, logits: Tensor, **options: Any) -> Any:
        """Compute logprobs as the rollout does."""
        if not self.is_on:
            return ordinary(logits, **options)
        given = adapter().with_nuclei(options)
        if unknown := [name for name in unknown_arguments(given) if name not in _TOP_P_ARGUMENTS]:
            warnings.warn(_UNKNOWN_SOFTMAX.format(", ".join(unknown)), stacklevel=1)
            return ordinary(logits, **options)
        # With --low-memory-logprobs, the loss may get a stand-in that hides the logits.
        self._latest = self._exact(logits.hidden if hasattr(logits, "hidden") else logits.detach(), given)
        result = ordinary(logits, **options)
        columns = result[1] if isinstance(result, tuple) else result
        pairs = zip(self._latest, columns["log_probs"], strict=True)
        columns["log_probs"] = [
            exact + (inexact - inexact.detach()) if inexact.requires_grad else exact for exact, inexact in pairs
        ]
        return result

    def _exact(self, logits: Tensor, options: Mapping[str, Any]) -> list[Tensor]:
        """Return this rank's logprobs of each response. `logits` are [1, pack, vocabulary / TP], or have a row each."""
        from megatron_rollout.kernels.exact.logprobs import exact_logprobs

        group, flat = mpu.get_tensor_model_parallel_group(), logits.flatten(0, 1)
        local_tokens = self._own_tokens(logits, options["args"], options)
        targets = flat.new_zeros(len(flat), dtype=torch.long)
        samples = zip(local_tokens, options["unconcat_tokens"], options["response_lengths"], strict=True)
        for (rows, indices), tokens, response in samples:
            targets[rows] = tokens[len(tokens) - response :][indices]
        keep = None
        if options.get("top_p_token_ids") is not None:
            keep = torch.ones_like(flat, dtype=torch.bool)
            nuclei = zip(local_tokens, options["top_p_token_ids"], options["top_p_token_offsets"], strict=True)
            for (rows, indices), ids, offsets in nuclei:
                _keep_nuclei(keep, rows, indices, ids, offsets, group.rank() * flat.shape[1])
        temperature = options["args"].rollout_temperature
        temperatures = flat.new_full(
            (len(flat),), temperature if temperature >= GREEDY_BELOW else 1.0, dtype=torch.float32
        )
        logprobs = exact_logprobs(flat, targets, temperatures, self._vocab_size, keep=keep, group=group)
        return [logprobs[rows] for rows, _ in local_tokens]

    def _own_tokens(self, logits: Tensor, args: Namespace, batch: Mapping[str, Any]) -> list[tuple[Tensor, Tensor]]:
        """Return for each sample the rows of this CP rank's logits that predict response tokens, and their indices."""
        lengths = zip(batch["total_lengths"], batch["response_lengths"], strict=True)
        indices = [torch.arange(response - total, response, device=logits.device) for total, response in lengths]
        return self._responses.rows(logits, args, batch, indices)

    def _loss(
        self, ordinary: Original, args: Namespace, batch: Mapping[str, Any], *rest: Any, **options: object
    ) -> Any:
        """Compare the logprobs with the rollout's."""
        self._latest = []
        result = ordinary(args, batch, *rest, **options)
        trained = batch.get("log_probs") or self._latest  # The old logprobs, as in the framework's mean difference.
        if trained and batch.get("rollout_log_probs"):
            self._has_old_logprobs = trained is not self._latest
            samples = zip(batch["loss_masks"], self._own_tokens(rest[-1], args, batch), strict=True)
            masks = [mask[indices] for mask, (_, indices) in samples]
            difference = (torch.cat(trained) - torch.cat(batch["rollout_log_probs"])).abs()
            self._differences.append(difference.where(torch.cat(masks).bool(), 0.0))
        return result

    def _step(self, ordinary: Original, *arguments: Any, **options: object) -> Any:
        """Report the largest difference from the rollout's logprobs."""
        _, rollout_id, step_id, *_ = arguments
        self.is_on = True
        self._differences = []
        result = ordinary(*arguments, **options)
        if result[0]:  # Only the last pipeline stage has metrics, and only for a step that it has taken.
            group = mpu.get_data_parallel_group(with_context_parallel=True)
            maximum = torch.cat([torch.full((1,), -1.0, device=device()), *self._differences]).max()[None]
            dist.all_reduce(maximum, op=dist.ReduceOp.MAX, group=group)
            if not (largest := float(maximum)) < 0:
                result[0][_METRIC] = largest
                if group.rank() == mpu.get_tensor_model_parallel_rank() == 0:
                    must_match = _are_current(self._args, rollout_id) and (self._has_old_logprobs or step_id == 0)
                    level, remark = (logging.WARNING, _UNEXPECTED) if must_match and largest else (logging.INFO, "")
                    logger.log(level, _DIFFERENCE + remark, largest)
        return result


def _are_current(args: Namespace, rollout_id: int) -> bool:
    """Return whether all samples of this rollout come from the weights with which its training begins.

    In any script, that holds until a fresh run has changed the policy, unless the samples are recorded.
    """
    settings = Settings(args)
    options = view(args)
    critic_only = options.use_critic and options.num_critic_only_steps
    first_trained = max(options.start_rollout_id or 0, critic_only or 0)
    is_recorded = options.load_debug_rollout_data
    return settings.samples_are_current or (rollout_id == first_trained and not (settings.resumes_run or is_recorded))


def _keep_nuclei(keep: Tensor, rows: Tensor, indices: Tensor, ids: Any, offsets: Any, first: int) -> None:
    """Restrict the token mask `keep` to the recorded top-p nucleus of each response token that has one.

    `rows` are the rows of `keep` for the response tokens at `indices`. `first` is the ID of the first token in this
    rank's vocabulary shard.
    """
    sizes = torch.as_tensor(offsets, dtype=torch.long, device=keep.device).diff()
    recorded = indices < len(sizes)
    row_of = torch.full_like(sizes, -1)
    row_of[indices[recorded]] = rows[recorded]
    rows = row_of.repeat_interleave(sizes)
    columns = torch.as_tensor(ids, dtype=torch.long, device=keep.device)[: len(rows)] - first
    is_local = (rows >= 0) & (columns >= 0) & (columns < keep.shape[1])
    keep[row_of[(row_of >= 0) & (sizes > 0)]] = False
    keep[rows[is_local], columns[is_local]] = True
