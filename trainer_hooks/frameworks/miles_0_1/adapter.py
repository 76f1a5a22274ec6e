"""The operations of the seam in Miles v0.1.0. This module imports nothing of Miles."""

from __future__ import annotations

import logging
import re
from argparse import ArgumentParser, Namespace
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from typing import Any

from megatron_rollout.patches import Original
from trainer_hooks.frameworks.adapter import NamedTensors
from trainer_hooks.frameworks.launcher.framework_classes import submit_by_shell
from trainer_hooks.frameworks.miles_0_1 import lora_options
from trainer_hooks.frameworks.miles_0_1.faults import FAULTS
from trainer_hooks.frameworks.miles_0_1.lora_start import use_loaded_adapter
from trainer_hooks.frameworks.miles_0_1.rules import RULES
from trainer_hooks.frameworks.miles_0_1.targets import ManagerTargets
from trainer_hooks.frameworks.miles_0_2.adapter import MilesAdapter
from trainer_hooks.frameworks.miles_0_2.options import problems_with, read_with
from trainer_hooks.frameworks.option_view import view
from trainer_hooks.frameworks.options.args import raise_if, smallest_cell
from trainer_hooks.frameworks.options.rules import CELLS
from trainer_hooks.frameworks.options.zero_advantages import trainer_functions
from trainer_hooks.frameworks.servers.drafts import log_acceptance
from trainer_hooks.frameworks.servers.router import extend_retries
from trainer_hooks.frameworks.trainer_protocols import Batch

logger = logging.getLogger(__name__)

_FLAG = re.compile(r"--[\w-]+")
#: Miles' metrics that compare the old logprobs with those of the training pass.
_OF_BOTH_PASSES = ("ppo_kl", "pg_clipfrac", "ess_ratio", "ois", "opsm_clipfrac")
#: The options of features that came with later releases.
_LATER_OPTIONS = """
    cluster_backend custom_weight_transfer_protocol_path multimodal_token_space_processing rollout_routed_expert_format
    router use_output_store worker_comm_backend
"""


class _ManagerAdapter(MilesAdapter):
    release = "Miles v0.1.0"
    tested_commits = ("78527b9102b3a5f15891128cbec3ac6c2dc4089e",)
    targets = ManagerTargets
    faults = FAULTS
    saved_mark = "ft_components"
    tis_module = "miles.backends.training_utils.loss_hub.corrections"
    rules = RULES
    absent_options = {**MilesAdapter.absent_options, **dict.fromkeys(_LATER_OPTIONS.split())}

    def read(self, parse: Callable[[], Any]) -> tuple[Namespace, object]:
        return read_with(parse, _translate_ft_components, _separate_base_model)

    def submit(self, options: str) -> None:
        submit_by_shell(self.targets.exec_command, options)

    def asks_for_cells(self, words: Sequence[str]) -> bool:
        parser = ArgumentParser(add_help=False, allow_abbrev=False)
        parser.add_argument("--ft-components", nargs="*", default=[])
        return "--use-fault-tolerance" in words and "train" in parser.parse_known_args(words)[0].ft_components

    def dump_omits_prefill_graphs(self, offloads: bool, is_colocated: bool) -> bool:
        return is_colocated

    def check_recording(self, args: Namespace, typed_options: Mapping[str, object]) -> None:
        is_colocated = view(args).colocate or "--colocate" in typed_options
        if is_colocated and view(args).debug_rollout_only and "--rollout-num-gpus" in typed_options:
            logger.warning(
                "With --debug-rollout-only, Miles obeys --rollout-num-gpus, which a colocated run ignores. To record "
                "the colocated run's load, leave out --rollout-num-gpus."
            )

    def convert_to_hf(self, options: Namespace, parameters: NamedTensors) -> NamedTensors:
        from trainer_hooks.frameworks.miles_0_1.export import converted

        yield from converted(options, parameters)

    def rollout_problems(self, args: Namespace) -> list[str]:
        return problems_with(args, _served_models) + lora_options.rollout_problems(args)

    def use_servers(self, args: Namespace) -> None:
        from trainer_hooks.frameworks.miles_0_1.servers import use_servers

        extend_retries(args)
        use_loaded_adapter(args)
        log_acceptance(args)
        use_servers()

    def router_port(self, options: Any) -> int:
        """Miles' own router gets all options of the run."""
        return int(options.sglang_router_port if hasattr(options, "sglang_router_port") else options.port)

    def use_trainer_cells(self, args: Namespace) -> None:
        raise_if(lora_options.cell_problems(args), CELLS)
        from trainer_hooks.frameworks.miles_0_1.cells import use_trainer_cells

        lora_options.warn_about_per_token_loss(args)
        extend_retries(args)
        use_loaded_adapter(args)
        use_trainer_cells(args)

    def has_old_logprob_pass(self, args: Namespace) -> bool:
        return not args.skip_actor_forward_only

    def needing_old_logprobs(self, args: Namespace) -> list[str]:
        if self.targets.validate_single_pass.lack():
            return ["this version of Miles"]
        if not __debug__:  # Miles' check consists of assertions.
            return ["PYTHONOPTIMIZE"]
        flags = list(trainer_functions(args))
        try:
            self.targets.validate_single_pass.get()(args)
        except (AssertionError, AttributeError) as error:  # It reads options that only Miles' fork of Megatron has.
            # An assertion names --skip-actor-forward-only, and then the obstacles.
            flags += _FLAG.findall(str(error))[1:] or [f"Miles' check ({error})"]
        return list(dict.fromkeys(flags))

    def omit_old_logprobs(self, args: Namespace, until: ExitStack) -> None:
        """Turn on Miles' --skip-actor-forward-only, if the rollout meets its conditions, which Miles would assert."""
        until.callback(setattr, args, "skip_actor_forward_only", False)

        @self.targets.get_data_iterator.wrapper(until)
        def reuse_in_one_step(original: Original, options: Namespace, chunks: object, rollout_data: Batch) -> Any:
            """Reuse the training pass's logprobs in a lean rollout with one step."""
            iterators, micro_batches = original(options, chunks, rollout_data)
            args.skip_actor_forward_only = len(micro_batches) == 1 and rollout_data.get("log_probs") is None
            return iterators, micro_batches

        @self.targets.train_one_step.wrapper(until)
        def step_without_constants(original: Original, *arguments: object, **options: object) -> Any:
            """Leave out the metrics that would compare the training pass with itself."""
            metrics, *rest = original(*arguments, **options)
            if args.skip_actor_forward_only and not args.use_rollout_logprobs:
                metrics = {name: value for name, value in metrics.items() if name not in _OF_BOTH_PASSES}
            return metrics, *rest


def _translate_ft_components(args: Namespace) -> None:
    """Translate `--ft-components train` into trainer cells, by default one per model replica."""
    if args.use_fault_tolerance and "train" in (args.ft_components or ()):
        args.ft_components = [name for name in args.ft_components if name != "train"]
        if args.num_trainer_cells is None:
            args.num_trainer_cells = args.actor_num_nodes * args.actor_num_gpus_per_node // smallest_cell(args)


def _separate_base_model(args: Namespace, given: Namespace) -> Namespace:
    if args.num_trainer_cells is not None and args.lora_rank:
        lora_options.separate_base_model(args, given.load)
    return args


def _served_models(args: Namespace) -> list[Any]:
    models = ManagerTargets.resolve_sglang_config.get()(args).models
    for model in models:
        model.resolve(args)
    return models


ADAPTER = _ManagerAdapter()
