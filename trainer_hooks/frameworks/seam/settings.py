"""What follows from a run's options for all parts of the plugin, and the values of its own that it keeps in `args`."""

from __future__ import annotations

import contextlib
import pkgutil
from collections.abc import Mapping
from typing import Any

from trainer_hooks.arguments import OPTIMIZER_OPTIONS
from trainer_hooks.frameworks.seam.adapter import adapter
from trainer_hooks.frameworks.seam.option_view import as_flag, view

#: The attribute of `args` that holds `Settings`.
SETTINGS = "megatron_rollout_settings"
_NOT_FOUND = (ImportError, AttributeError, ValueError)


def output_option(args: object) -> str:
    """Return the option with which the user has named the run's directory, and its value."""
    return f"{'--run-dir' if view(args).run_dir else '--output-dir'} {view(args).output_dir}"


def load_function(path: str) -> Any:
    """Import the function or class that an option names, as the framework in this process does.

    `module:name` and `module.Class.method` also work.
    """
    try:
        return adapter().targets.load_function.get()(path)
    except _NOT_FOUND:
        with contextlib.suppress(*_NOT_FOUND):
            return pkgutil.resolve_name(path)
        raise  # `resolve_name` would hide an error inside the module.


def roles(args: object) -> tuple[str, ...]:
    """Return the roles that the run trains."""
    return ("actor", "critic") if view(args).use_critic else ("actor",)


def saving_roles(args: object, rollout: int) -> tuple[str, ...]:
    """Return the roles that a rollout's checkpoint needs."""
    return roles(args) if adapter().saves_idle_actor else training_roles(args, rollout)


def training_roles(args: object, rollout: int) -> tuple[str, ...]:
    """Return the roles that train a rollout."""
    is_critic_only = view(args).use_critic and rollout < view(args).num_critic_only_steps
    return ("critic",) if is_critic_only else roles(args)


def describe_optimizer(args: Any) -> dict[str, Any]:
    """Return the optimizer's options and the run's length by their flags, without the values that others imply."""
    options = view(args)  # These may be a checkpoint's, from another release of Megatron.
    values = {name: options[name] for name in OPTIMIZER_OPTIONS if name in options}
    implied = [name for name in values if name.startswith("critic_") and not options.use_critic]
    if values.get("weight_decay_incr_style") == "constant":
        implied += ["start_weight_decay", "end_weight_decay"]
    if values.get("num_rollout") is None:  # It follows from --num-epoch later.
        implied.append("num_rollout")
    if values.get("lr_decay_iters") and values.get("num_rollout"):  # The ranks fill in the run's number of steps.
        samples = options.num_rollout * options.rollout_batch_size * options.n_samples_per_prompt
        if values["lr_decay_iters"] == samples // options.global_batch_size:
            values["lr_decay_iters"] = None
    return {as_flag(name): value for name, value in values.items() if name not in implied}


class Settings:
    """The plugin's own settings, stored inside the framework's `args` so that they reach its other processes.

    They are one plain dictionary, so a checkpoint, which holds `args`, opens without the plugin. An assignment replaces that
    dictionary, and therefore does not change earlier copies of `args`.
    """

    #: The --sglang-* options on the command line, and the values that Miles has derived from other options.
    given_sglang_options: tuple[str, ...] = ()
    derived_sglang_options: dict[str, object] | None = None
    #: The script's own values of the paths that we have replaced.
    given_data_source_path = ""
    given_eval_log_function_path = ""
    given_megatron_init_path = ""
    given_rollout_log_function_path = ""
    given_tis_function_path = ""
    #: With --from, until the run has its own checkpoint: the directory and the rollout with which each role begins.
    branch: Mapping[str, tuple[str, int]] = {}
    #: A random ID of the driver. The driver's checkpoints hold `args`, and so carry this ID.
    checkpoint_identity = ""
    #: Whether each rollout is checked for episodes that the framework would split over several steps.
    checks_segments = False
    dashboard_samples_dir = ""
    #: The identities of the run's earlier drivers, by which `checkpoints/retention.py` knows its checkpoints.
    earlier_drivers: tuple[str, ...] = ()
    gpus_to_grow = 0
    #: Whether the driver has drawn --rollout-http-token, so that it differs from launch to launch.
    has_drawn_token = False
    #: Whether the framework's own trainer takes the steps, and the driver only follows it, in place of our cells.
    has_native_trainer = False
    #: Whether the script's own options, or several of the framework's own cells, need threaded train actors.
    has_threaded_ranks = False
    #: Whether --num-rollout was given besides --num-epoch, which the frameworks then ignore.
    ignores_epochs = False
    #: Our functions that each train actor calls, as in `init_hooks.py`.
    init_hooks: tuple[str, ...] = ()
    #: The framework's own switches for omitting work that --lean-steps has turned on.
    lean_switches: tuple[str, ...] = ()
    #: The command line's load options, as in `checkpoints/load_options.py`.
    load_options: dict[str, Any] | None = None
    #: The adapter's checkpoint that the launch continues, and the --lora-adapter-path with which the run began.
    resumed_adapter: tuple[str, str | None] | None = None
    #: From where the launch takes an updated reference model, as in `options/reference_updates.py`.
    loaded_reference = ""
    #: Whether the driver chooses the interval of the recovery saves, as in `checkpoints/recovery_interval.py`.
    measures_recovery_interval = False
    #: The model's settings, as in `checkpoints/same_model.py`. A resume compares them with those in its checkpoint.
    model: dict[str, Any] | None = None
    #: `restart_state.options_digest` of the launcher. An actor that writes the event log has another command line.
    options_digest = ""
    #: By role, the options as the framework has parsed them. `launcher/changes.py` compares them with a checkpoint's.
    parsed_options: Mapping[str, Mapping[str, Any]] = {}
    #: The command line's --save, where the dataset position goes even if the roles have their own.
    position_directory = ""
    #: With the framework's own data source, what `rollouts/prompt_data.py` passes on to the rollout manager.
    prompt_data: Mapping[str, Any] = {}
    #: What is saved in each dump of a rollout, as in `rollouts/run_settings.py`.
    recorded_options: dict[str, list[str]] | None = None
    #: The GB of host memory from which a node's ranks keep their pinned buffers between offloads.
    retains_buffer_from_gb = 0
    #: The script's way of sending weights to the servers, if it gets a broadcast instead.
    replaced_transfer = ""
    #: Those of the `faster_flags` that the framework or the user rules out, as in `launcher/memory_flags.py`.
    refused_flags: tuple[str, ...] = ()
    #: The directory and the rollout of the checkpoint that a resume has chosen for a role.
    resumes_from: tuple[str, int] | None = None
    resumes_run = False
    samples_are_current = False
    #: The --save of each role.
    save_directories: tuple[str, ...] = ()
    server_awaits_weights = False
    #: Whether --lean-steps supports the installed version of the framework.
    supports_lean_steps = False
    tracks_drawn_groups = False

    def __init__(self, args: object) -> None:
        vars(self).update(vars(args).get(SETTINGS) or {}, _args=args)

    def __setattr__(self, name: str, value: object) -> None:
        if not hasattr(Settings, name):
            raise AttributeError(f"there is no setting {name}")
        args = vars(self)["_args"]
        setattr(args, SETTINGS, (vars(args).get(SETTINGS) or {}) | {name: value})
        vars(self)[name] = value
