"""The seam between the shared code and a framework. The shared code asks for operations, and never which one it has.

Each framework has a folder, whose `adapter.py` defines an `ADAPTER`. Only those folders name a framework.
"""

from __future__ import annotations

import importlib
import sys
from argparse import ArgumentParser, Namespace
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from megatron_rollout.patches import Original
from trainer_hooks.frameworks.seam.targets import Feature, Targets

#: Tensors with their names. This module imports no torch.
type NamedTensors = Iterable[tuple[str, Any]]


class OptionsPart:
    """How the launcher reads and changes the framework's options."""

    targets: type[Targets]
    #: The options of `option_view.Options` and of the shared rules that the framework lacks, each with the value that its
    #: behavior implies.
    absent_options: Mapping[str, object] = {}
    #: What the framework adds to its options in each launch. A difference in these is no change by the user.
    derived_options: Collection[str] = ()
    #: The rules of `options/rules.py` that apply only here, by feature.
    rules: Mapping[str, Sequence[Any]]
    #: The framework's wrong results, as in `options/inherited_faults.py`.
    faults: Sequence[Any]

    def read(self, parse: Callable[[], Any]) -> tuple[Namespace, object]:
        """Call the framework's parser, and return (the options, what the script receives)."""
        raise NotImplementedError

    def script_options(self, args: Namespace, parsed: Any) -> object:
        """Return what the script receives, given both results of `read` once the launcher has changed `args`."""
        return parsed

    def absent_option(self, args: object, name: str) -> object:
        """Return the value of an option that is no attribute of `args`. Raise KeyError for an unknown one.

        The options of SGLang and its router come from the installed SGLang. One that is missing cannot have been given.
        """
        return None if name.startswith(("sglang_", "router_")) else self.absent_options[name]

    def parsers(self) -> Iterable[ArgumentParser] | None:
        """Return the framework's further parsers, or None if it rejects unknown options itself."""
        return None

    @contextmanager
    def around_validation(
        self, before: Callable[[Namespace], None], after: Callable[[Namespace], None] = lambda args: None
    ) -> Iterator[None]:
        """Within the block, call these with the options that the framework's validation gets, and that it leaves."""

        def validate(original: Original, args: Namespace, *more: object, **named: object) -> object:
            """Change options before and after the framework derives others from them."""
            before(args)
            result = original(args, *more, **named)
            after(self.validated_options(args, result))
            return result

        with ExitStack() as patches:
            self.targets.validate_args.wrapper(patches)(validate)
            yield

    def validated_options(self, given: Namespace, result: Any) -> Namespace:
        """Return the options with which the run goes on, given the argument and the result of the validation."""
        return given

    def submit(self, options: str) -> None:
        """Make the framework's Python launch scripts submit the launcher, with the additional `options`."""
        raise NotImplementedError

    def role_options(self, args: Namespace, role: str) -> Namespace:
        """Return a copy of the options that the framework would give to the actor or the critic."""
        raise NotImplementedError

    def set_critic_directories(self, args: Namespace, load: str | None, save: str | None) -> None:
        """Make the framework give its critic this --load and --save. A later call replaces them."""
        raise NotImplementedError

    def credential_filter(self, args: Namespace) -> str:
        """Return the path of a function that keeps credentials out of the framework's own files, if the run needs one."""
        return ""


class CheckpointsPart:
    """What the framework saves, and how its checkpoints become Hugging Face models."""

    #: The files beside Megatron's tracker file by which the framework recognizes a model in --load.
    model_files: tuple[str, ...] = ()
    #: The prefixes of the import paths of the framework's own data sources.
    data_sources: tuple[str, ...]
    #: The file below --save in which those keep their position after a rollout.
    position_file = "rollout/global_dataset_state_dict_{}.pt"
    #: Whether the script also saves the actor in the steps in which only the critic trains.
    saves_idle_actor = False
    #: Among the options in a checkpoint: the names of which any marks it as this framework's, and the base model's path.
    saved_marks: tuple[str, ...]
    saved_base_option = "hf_checkpoint"
    #: The path of the init hook that stages --save-hf with `rank/exports.py`.
    export_hook: str

    def convert_to_hf(self, options: Namespace, parameters: NamedTensors) -> NamedTensors:
        """Convert an unwrapped model's whole parameters to Hugging Face's tensors, given a checkpoint's options."""
        raise NotImplementedError

    def without_open_groups(self, source: type) -> type:
        """Return a data source class like `source` that leaves the saving of its open groups to `KeepsOpenSamples`."""
        return source


class RolloutsPart:
    """How the framework starts its servers, generates and evaluates."""

    #: The import paths of the framework's own synchronous rollout functions.
    rollout_functions: tuple[str, ...]
    #: Whether the script evaluates after its last rollout, whatever the interval.
    evaluates_last_rollout = False

    def starts_servers(self, args: Namespace) -> bool:
        """Return whether the run generates."""
        return not args.debug_train_only

    def rollout_problems(self, args: Namespace) -> list[str]:
        """Return one message for each option that Megatron rollouts do not support."""
        raise NotImplementedError

    def use_servers(self, args: Namespace) -> None:
        """Make the framework start Megatron servers instead of SGLang. Call this in the driver."""
        raise NotImplementedError

    def use_sglang(self, args: Namespace) -> None:
        """Adapt a run whose servers are SGLang's. Call this in the driver."""

    def use_rollouts_ahead(self, args: Namespace) -> None:
        """Apply --max-rollouts-ahead, unless `refusals` has it. Raise ConfigError for unsupported options."""
        raise NotImplementedError

    def check_start(self, args: Namespace, features: Collection[Feature]) -> Callable[[], None]:
        """Make the driver verify that these features have started. The launcher calls the result after the script."""
        return lambda: None

    def evaluates_at_start(self, args: Namespace) -> bool:
        """Return whether the script evaluates before the first rollout of a resume too."""
        return False

    def dump_omits_prefill_graphs(self, offloads: bool, is_colocated: bool) -> bool:
        """Return whether the framework turns off SGLang's prefill graphs in such a run."""
        return offloads

    def check_recording(self, args: Namespace, typed_options: Mapping[str, object]) -> None:
        """Warn if the rollouts that this launch dumps would not show the load of the real run."""


class TrainerPart:
    """How the framework trains."""

    #: The module with the framework's own functions for importance sampling.
    tis_module: str
    #: Whether the framework itself omits the samples whose advantage is zero.
    omits_zero_advantages = False
    #: Whether --low-memory-logprobs only turns on the framework's kernel. Otherwise it needs the init hook at this path.
    has_fused_logprobs = False
    low_memory_hook: str
    #: The path of the init hook that keeps the memory saver's pinned buffer, if the framework's images can do that.
    retained_buffer_hook = ""

    def omission_switches(self, args: Namespace) -> Collection[str]:
        """Return the names of the framework's own switches for omitting work that it would turn on with these options."""
        return ()

    def use_trainer_cells(self, args: Namespace) -> None:
        """Make the framework train in cells. Call this in the driver. Raise ConfigError for unsupported options."""
        raise NotImplementedError

    def with_nuclei(self, arguments: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return the arguments of `get_log_probs_and_entropy`, with any nuclei in `top_p_token_ids` and its offsets."""
        return arguments


class Adapter(OptionsPart, CheckpointsPart, RolloutsPart, TrainerPart):
    """All that the shared code knows of a framework."""

    #: The framework's package, and the release that this adapter is written for, as a message names it.
    package: str
    release: str
    #: The commits with which whole runs are tested.
    tested_commits: tuple[str, ...]
    #: The features that this adapter does not have, each with the reason.
    refusals: Mapping[Feature, str] = {}


_current: Adapter | None = None


def adapter() -> Adapter:
    """Return the adapter of this process. In the framework's actors, it is that of the package that they have imported."""
    if _current is not None:
        return _current
    for framework in frameworks():
        if framework in sys.modules:
            return use_adapter(installed_adapter(framework))
    raise RuntimeError("this process has imported no RL framework, so it has no adapter; call use_adapter first")


def use_adapter(chosen: Adapter) -> Adapter:
    """Make `adapter` return `chosen` in this process."""
    global _current
    _current = chosen
    return chosen


def frameworks() -> list[str]:
    """Return the package of each supported framework."""
    seam = Path(__file__).parent
    return sorted(path.parent.name for path in seam.parent.glob("*/adapter.py") if path.parent != seam)


def installed_adapter(framework: str) -> Adapter:
    """Return the adapter for a framework's installed tree, whichever release or fork that is. It imports none of it."""
    chosen: Adapter = importlib.import_module(f"..{framework}.adapter", __package__).ADAPTER
    return chosen
