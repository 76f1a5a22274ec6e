"""`--true-on-policy` in the launcher: what it rejects, and how it reaches the framework's train actors."""

from __future__ import annotations

import json
import logging
from argparse import Namespace
from collections.abc import Iterator
from pathlib import Path

from megatron_rollout.config.flags import raise_if
from megatron_rollout.model.exact.coverage import exact_problems
from megatron_rollout.model.hf_config import read_architecture
from megatron_rollout.serve.args import layout
from trainer_hooks.frameworks.options.args import script_is_asynchronous
from trainer_hooks.frameworks.options.rules import ON_POLICY, rule_problems
from trainer_hooks.frameworks.rollouts.staleness import VersionCheck
from trainer_hooks.frameworks.seam.init_hooks import add_init_hook
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.settings import Settings

logger = logging.getLogger(__name__)

_ROUTING_REPLAY = ("use_rollout_routing_replay", "use_routing_replay")


def _problems(args: Namespace) -> Iterator[str]:
    options = view(args)
    if args.rollout_backend != "megatron" and not options.debug_train_only:
        yield "--true-on-policy needs --rollout-backend megatron"
    yield from (f"--true-on-policy excludes {line}" for line in rule_problems(args, ON_POLICY))
    architecture, tp = read_architecture(options.hf_checkpoint), options.tensor_model_parallel_size or 1
    if architecture.experts and (size := options.expert_tensor_parallel_size or tp) > 1:
        yield f"--true-on-policy needs --expert-tensor-parallel-size 1, got {size}"
    if "quantization_config" in json.loads(Path(options.hf_checkpoint, "config.json").read_text()):
        yield "--true-on-policy does not cover FP8 or INT4 weights; give an unquantized --hf-checkpoint"
    yield from exact_problems(architecture, tp=tp)
    if architecture.delta and (not options.spec or options.megatron_to_hf_mode == "bridge"):
        yield (
            "--true-on-policy does not cover Megatron's own Gated DeltaNet layers; give the framework's --spec for this "
            "model, without --megatron-to-hf-mode bridge"
        )
    if args.rollout_backend == "megatron":
        pp = args.rollout_pipeline_model_parallel_size or options.sglang_pp_size or 1
        gpus = options.rollout_num_gpus_per_engine
        try:
            layout(architecture, max(1, gpus // pp), pp, exact=True)
        except ValueError as error:
            yield f"--true-on-policy with --rollout-num-gpus-per-engine {gpus}: {error}"


def _has_one_step(args: Namespace) -> bool:
    """Return whether the script takes one optimizer step per rollout."""
    options = view(args)
    samples = options.rollout_batch_size * options.n_samples_per_prompt
    if options.use_dynamic_global_batch_size:
        return options.num_steps_per_rollout in (None, 1) and options["dynamic_global_batch_steps"] == 1
    return bool(options.global_batch_size >= samples)


def use_exact_training(args: Namespace) -> None:
    """Enable --true-on-policy in each train actor (`rank.on_policy.patch_actor`). Raise ConfigError if unsupported."""
    lags = args.max_rollouts_ahead or view(args).keep_old_actor or script_is_asynchronous()
    are_current = not lags and VersionCheck(args, serves_frozen_models=False).within_rollout
    replays = [name for name in _ROUTING_REPLAY if view(args)[name]]
    if are_current and _has_one_step(args):  # Otherwise replay also pins the experts across updates, and is rejected.
        vars(args).update(dict.fromkeys(replays, False))
    raise_if(dict.fromkeys(_problems(args)))
    if replays:
        logger.warning(
            "--true-on-policy turns off routing replay, because the trainer chooses the same experts without it."
        )
    add_init_hook(args, "trainer_hooks.frameworks.rank.on_policy.patch_actor")
    Settings(args).samples_are_current = are_current
