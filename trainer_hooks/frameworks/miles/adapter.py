"""The operations of the seam in Miles v0.2.1. This module imports nothing of Miles."""

from __future__ import annotations

import copy
import logging
import os
import shlex
import sys
from argparse import Namespace
from collections.abc import Callable, Mapping
from typing import Any

from megatron_rollout.model.families import FAMILIES
from megatron_rollout.patches import Original, patched
from trainer_hooks.frameworks.launcher.override_files import given_options
from trainer_hooks.frameworks.miles.faults import FAULTS
from trainer_hooks.frameworks.miles.rules import RULES
from trainer_hooks.frameworks.miles.targets import MilesTargets
from trainer_hooks.frameworks.options.args import common_problems, group_problems, model_of, setting_problems
from trainer_hooks.frameworks.seam.adapter import Adapter, NamedTensors
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.settings import Settings
from trainer_hooks.frameworks.seam.targets import Feature
from trainer_hooks.frameworks.security.auth import token_of

logger = logging.getLogger(__name__)


class MilesAdapter(Adapter):
    package = "miles"
    absent_options: Mapping[str, object] = dict.fromkeys(
        (
            "custom_advantage_function_path",
            "megatron_config_path",
            "use_miles_router",
            "true_on_policy_contract",
            "update_weight_start_version",
            "update_weight_transport",
        )
    )
    rollout_functions = (
        "miles.rollout.sglang_rollout.generate_rollout",
        "miles.rollout.inference_rollout.inference_rollout_common.InferenceRolloutFn",
    )
    data_sources = ("miles.rollout.data_source.",)
    release = "Miles v0.2.1"
    tested_commits = ("cacb3cc0c2837ad42cfec4e327e8d39a51050b24",)
    evaluates_last_rollout = True
    saved_marks = ("backend_name", "ft_components")  # Miles v0.1.0 has saved the second.
    saved_base_option = "tokenizer_model"  # Miles sets it to --hf-checkpoint, which is no option of Megatron.
    export_hook = f"{__package__}.export.stage_exports"
    targets = MilesTargets
    rules = RULES
    faults = FAULTS
    refusals = {
        Feature.AHEAD: "Miles v0.2.1 has its own way to run ahead, which is train_async.py with --fully-async",
        Feature.OPEN_SAMPLES: "Miles v0.2.1 gets its data source with the hooks",
    }
    derived_options = ("run_uuid", "requested_load", "api_server_port", "save_debug_event_data")
    has_fused_logprobs = True
    saves_idle_actor = True
    tis_module = "miles.backends.training_utils.loss.hub.corrections"
    position_file = "rollout/{}/data_source/state.pt"
    omits_zero_advantages = True
    retained_buffer_hook = f"{__package__}.offloading.retain_host_buffer"

    def role_options(self, args: Namespace, role: str) -> Namespace:
        if role == "critic":
            return Namespace(**vars(args) | {"load": args.critic_load, "save": args.critic_save})
        return copy.copy(args)

    def set_critic_directories(self, args: Namespace, load: str | None, save: str | None) -> None:
        args.critic_load, args.critic_save = load, save

    def evaluates_at_start(self, args: Namespace) -> bool:
        return os.path.basename(sys.argv[0]) == "train.py" and not args.skip_eval_before_train

    def dump_omits_prefill_graphs(self, offloads: bool, is_colocated: bool) -> bool:
        return is_colocated

    def check_recording(self, args: Namespace, typed_options: Mapping[str, object]) -> None:
        is_colocated = view(args).colocate or "--colocate" in typed_options
        if is_colocated and view(args).debug_rollout_only and "--rollout-num-gpus" in typed_options:
            logger.warning(
                "With --debug-rollout-only, Miles obeys --rollout-num-gpus, which a colocated run ignores. To record "
                "the colocated run's load, leave out --rollout-num-gpus."
            )

    def read(self, parse: Callable[[], Any]) -> tuple[Namespace, object]:
        from trainer_hooks.frameworks.miles.configuration import read

        return read(parse, {})

    def script_options(self, args: Namespace, parsed: Any) -> object:
        from trainer_hooks.frameworks.miles.configuration import final_config

        return final_config(args, parsed)

    def absent_option(self, args: object, name: str) -> object:
        """A train actor keeps Megatron's options in `args.backend`, and ours only in its init hook."""
        hooks = sys.modules.get(f"{__package__}.hooks")
        for options in (vars(args).get("backend"), hooks and hooks.rank_options):
            if options is not None and hasattr(options, name):
                return getattr(options, name)
        # A run with another training backend, such as FSDP, has none of Megatron's options.
        is_megatron = vars(args).get("train_backend", "megatron") == "megatron"
        return super().absent_option(args, name) if is_megatron else None

    def submit(self, options: str) -> None:
        if "--dry-run" in shlex.split(options):
            for command in MilesTargets.remote_commands:
                command.replace(lambda *_, **__: ["0"], reason="A preview ends at any connection, which these make.")

        @MilesTargets.submit_job.wrapper()
        def submit_launcher(original: Original, backend: object, *, request: Any, **named: object) -> None:
            """Make launch scripts submit the launcher."""
            target = MilesTargets.model_options
            model = target.get()
            script = f"trainer_hooks.miles {options} {shlex.quote(request.train_script)}"
            reason = "Miles quotes the script as one word, so the launcher's name goes before the model options."
            with patched(target.owner, target.name, lambda kind: f"{script} {model(kind)}", reason=reason):
                original(backend, request=request.model_copy(update={"train_script": "-m"}), **named)

    def convert_to_hf(self, options: Namespace, parameters: NamedTensors) -> NamedTensors:
        from trainer_hooks.frameworks.miles.export import converted

        yield from converted(options, parameters)

    def credential_filter(self, args: Namespace) -> str:
        return f"{__package__}.env_reports.filter_reports" if args.save_debug_event_data else ""

    def starts_servers(self, args: Namespace) -> bool:
        return bool(args.starts_inference_engines)

    def rollout_problems(self, args: Namespace) -> list[str]:
        problems, options = common_problems(args), view(args)
        shares_outer = options["experts_shared_outer_loras"] and not options["lora_train_only"]
        if shares_outer and (model := model_of(args)) and model.family == FAMILIES["qwen3_5_moe"]:
            hint = "Miles' bridge sends this model's experts one after the other under the same name; leave it out"
            problems.append(f"--experts-shared-outer-loras: {hint}")
        derived = setting_problems(Settings(args).derived_sglang_options or {}, warn=False)
        problems += [f"another option lets Miles set --sglang-{line}" for line in derived]
        if options.sglang_config or options.eval_num_gpus:
            for served in args.sglang.models:
                for group in served.server_groups:
                    problems += [f"engines of {served.name}: {line}" for line in group_problems(args, group)]
        if token_of(args) and options["router"] == "miles":  # That is how Miles stores --use-miles-router.
            problems.append("--rollout-http-token: Miles' own router would lend it to every caller; leave it out")
        return list(dict.fromkeys(problems))

    def use_servers(self, args: Namespace) -> None:
        from trainer_hooks.frameworks.miles.engines import use_our_servers

        use_our_servers(args)

    def omission_switches(self, args: Namespace) -> list[str]:
        if args.megatron_config is not None:  # Each trainer may then have other options.
            return []
        is_chosen = "skip_actor_forward_only" in given_options(args)
        switches = {
            "skip_actor_forward_only": not (
                is_chosen or any(row.get()(args) for row in MilesTargets.old_logprob_needs)
            ),
            "sample_without_loss_has_no_gradient": MilesTargets.may_omit_masked.get()(args),
            "zero_advantage_has_no_gradient": MilesTargets.may_omit_zeros.get()(args),
        }
        return [name for name, is_on in switches.items() if is_on]

    def use_trainer_cells(self, args: Namespace) -> None:
        from trainer_hooks.frameworks.miles.checkpointer import follow_run

        follow_run(args)

    def with_nuclei(self, arguments: Mapping[str, Any]) -> Mapping[str, Any]:
        if (masks := arguments.get("rollout_sampling_mask")) is None:
            return arguments
        ids, offsets = zip(*(mask._as_tensors() for mask in masks), strict=True)
        return {**arguments, "rollout_sampling_mask": None, "top_p_token_ids": ids, "top_p_token_offsets": offsets}


ADAPTER = MilesAdapter()
