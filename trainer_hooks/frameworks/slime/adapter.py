"""The operations of the seam in slime v0.4.0 and its main. This module imports nothing of slime."""

from __future__ import annotations

import copy
from argparse import ArgumentParser, Namespace
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import ExitStack
from typing import Any

from megatron_rollout.patches import Original
from trainer_hooks.frameworks.options.args import common_problems, group_problems
from trainer_hooks.frameworks.releases.installed import Installed
from trainer_hooks.frameworks.seam.adapter import Adapter, NamedTensors
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.targets import Feature
from trainer_hooks.frameworks.slime.faults import FAULTS
from trainer_hooks.frameworks.slime.framework_classes import submit_by_shell
from trainer_hooks.frameworks.slime.rules import RULES
from trainer_hooks.frameworks.slime.servers.draft_model import configured_models, keep_draft_model
from trainer_hooks.frameworks.slime.start_check import StartCheck
from trainer_hooks.frameworks.slime.targets import SlimeTargets

#: The options of features that slime does not have.
_NEVER_IN_SLIME = """
    ci_inject_rollout_data_path colocate_memory_peak_device debug_skip_weight_update
    eval_num_gpus eval_uses_snapshots ft_components fully_async indep_dp lora_adapter_path lora_alpha lora_rank
    lora_type max_seq_len max_weight_staleness megatron_config megatron_to_hf_mode multi_lora
    offload_train_retain_host_backup offload_train_target opd_top_k_strategy opd_topk_per_position
    rollout_submission_granularity router save_debug_event_data save_trigger_sentinel skip_actor_forward_only
    train_gc_freeze true_on_policy_mode use_dynamic_global_batch_size use_rollout_indexer_replay use_session_server
    zero_advantage_has_no_gradient
"""


class SlimeAdapter(Adapter):
    package = "slime"
    release = "slime v0.4.0"
    #: That release, and main of 2026-12-29.
    tested_commits = ("0b0c277d5b4cc66efc3b6db269e2e5184e8f3b1e", "d07f0eb18a951beb0c6883d52d00d19fae854685")
    targets: type[SlimeTargets] = SlimeTargets
    rules = RULES
    faults = FAULTS
    absent_options: Mapping[str, object] = dict.fromkeys(_NEVER_IN_SLIME.split()) | {
        "update_weight_start_version": None,  # slime sets it while it runs.
        "prefill_num_servers": None,  # Its parser does not run in a launch without servers.
        # These two options are Miles', and slime always behaves so.
        "keep_old_actor": False,
        "rollout_global_dataset": True,
    }
    rollout_functions = ("slime.rollout.sglang_rollout.generate_rollout",)
    data_sources = ("slime.data.data_source.",)
    tis_module = "slime.backends.megatron_utils.loss"
    #: A Hugging Face model, or slime's pointer to a branch.
    model_files = ("config.json", "rollout/current.json")
    saved_marks = ("update_weight_transport",)
    export_hook = "trainer_hooks.frameworks.slime.export.stage_exports"
    low_memory_hook = "trainer_hooks.frameworks.slime.rank.low_memory.install"
    #: The critic's --load and --save, once the launcher has chosen them.
    _critic_directories: dict[str, str | None] | None = None

    def read(self, parse: Callable[[], Any]) -> tuple[Namespace, object]:
        def unless_cells(original: Original, args: Namespace) -> bool:
            """Keep slime from choosing checkpoint options for its own recovery, which a run with cells does not use."""
            return args.num_trainer_cells is None and original(args)

        with ExitStack() as patches:
            self.targets.recovery_enabled.wrapper(patches)(unless_cells)
            parsed = parse()  # The script may ask for slime's restore plan too.
        return parsed[0] if isinstance(parsed, tuple) else parsed, parsed

    def validated_options(self, given: Namespace, result: Any) -> Namespace:
        copied: Namespace = result[0]
        return copied

    def parsers(self) -> Iterable[ArgumentParser]:
        from slime.backends.sglang_utils.arguments import add_sglang_arguments

        parser = ArgumentParser(add_help=False)
        add_sglang_arguments(parser)
        return [parser]

    def submit(self, options: str) -> None:
        submit_by_shell(self.targets.exec_command, options)

    def role_options(self, args: Namespace, role: str) -> Namespace:
        if not view(args).megatron_config_path:
            return copy.copy(args)
        options: Namespace = self.targets.role_options.get()(args, args.megatron_config_path, role=role)
        return options

    def set_critic_directories(self, args: Namespace, load: str | None, save: str | None) -> None:
        def allocate_train_group(original: Original, args: Namespace, *more: object, **named: object) -> object:
            """Keep the critic from saving over the actor's checkpoints."""
            if named.get("role") == "critic":
                args = Namespace(**vars(args) | (self._critic_directories or {}))
            return original(args, *more, **named)

        if self._critic_directories is None:
            self.targets.allocate_train_group.wrapper()(allocate_train_group)
        self._critic_directories = {"load": load, "save": save}

    def credential_filter(self, args: Namespace) -> str:
        has_journal = args.num_trainer_cells is None and self.targets.recovery_enabled.get()(args)
        return f"{__package__}.recovery_journal.filter_journal" if has_journal else ""

    def convert_to_hf(self, options: Namespace, parameters: NamedTensors) -> NamedTensors:
        from trainer_hooks.frameworks.slime.export import converted

        yield from converted(options, parameters)

    def without_open_groups(self, source: type) -> type:
        from trainer_hooks.frameworks.slime.rollouts.data_source import without_open_groups

        return without_open_groups(source)

    def rollout_problems(self, args: Namespace) -> list[str]:
        problems = common_problems(args)
        is_default_rollout = args.rollout_function_path in self.rollout_functions
        if (
            args.multimodal_keys
            and args.partial_rollout
            and is_default_rollout
            and not args.custom_generate_function_path
        ):
            problems.append(
                "--multimodal-keys: with --partial-rollout, slime resumes a sample that has images without its partial "
                "response; use a --custom-generate-function-path that sends input_ids"
            )
        if view(args).sglang_config:
            problems += [f"--sglang-config: {line}" for line in _group_problems(args)]
        return problems

    def use_servers(self, args: Namespace) -> None:
        from trainer_hooks.frameworks.slime.servers.serving_cluster import use_servers

        use_servers(args)

    def use_sglang(self, args: Namespace) -> None:
        keep_draft_model(args)

    def use_rollouts_ahead(self, args: Namespace) -> None:
        from trainer_hooks.frameworks.slime.rollouts.ahead_options import use_rollouts_ahead

        use_rollouts_ahead(args)

    def check_start(self, args: Namespace, features: Collection[Feature]) -> Callable[[], None]:
        started = {Feature.CELLS} if view(args).rollout_external else {Feature.CELLS, Feature.ROLLOUTS}
        installed = Installed(self)
        if not (started := started & {*features}):
            return super().check_start(args, features)
        check = StartCheck(installed, args, started)
        if installed.has(Feature.START_CHECK):
            check.install(self.targets.complete_start)
        return check.warn_if_skipped

    def use_trainer_cells(self, args: Namespace) -> None:
        from trainer_hooks.frameworks.slime.driver.startup import use_trainer_cells

        use_trainer_cells(args)


def _group_problems(args: Namespace) -> Iterable[str]:
    """Yield one message for each unsupported setting in --sglang-config."""
    for model in configured_models(args):
        for group in model.server_groups:
            group.overrides = {name.replace("-", "_"): value for name, value in group.overrides.items()}
            yield from (f"{model.name}: {line}" for line in group_problems(args, group))
            if args.colocate and (size := group.overrides.get("ep_size", 1)) > 1:
                yield f"{model.name}: ep_size {size}: each rank would get some experts only; leave it out"


ADAPTER = SlimeAdapter()
