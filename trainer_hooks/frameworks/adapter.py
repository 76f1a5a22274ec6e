"""The seam between the shared code and one release of a framework.

Each supported release has a folder named `FRAMEWORK_MAJOR_MINOR`, whose `adapter.py` defines an `ADAPTER`. Only those
folders name a framework. The folder of an older release holds what differs, and imports the rest from the newer one.
"""

from __future__ import annotations

import importlib
import importlib.util
import re
import sys
from argparse import ArgumentParser, Namespace
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from megatron_rollout.patches import Original
from trainer_hooks.frameworks.targets import Feature, Targets

#: Tensors with their names. This module imports no torch.
type NamedTensors = Iterable[tuple[str, Any]]

_FOLDER = re.compile(r"([a-z]+)_(\d+)_(\d+)")


class Adapter:
    """What the shared code asks of a release. It asks for operations, and never which release it has."""

    #: The framework's package, and the release that this adapter is written for, as a message names it.
    package: str
    release: str
    #: The commits with which whole runs are tested.
    tested_commits: tuple[str, ...] = ()
    targets: type[Targets]
    #: The features that this adapter does not have, each with the reason.
    refusals: Mapping[Feature, str] = {}
    #: Whether --low-memory-logprobs only turns on the framework's kernel, so that our rules and hooks do not apply.
    has_fused_logprobs = False

    #: The options of `option_view.Options` and of the shared rules that this release lacks, each with the value that its
    #: behavior implies.
    absent_options: Mapping[str, object] = {}
    #: What the framework adds to its options in each launch. A difference in these is no change by the user.
    derived_options: Collection[str] = ()
    #: The rules of `options/rules.py` that apply only here, by feature.
    rules: Mapping[str, Sequence[Any]] = {}
    #: The wrong results of this release, as in `options/inherited_faults.py`.
    faults: Sequence[Any] = ()

    #: The import paths of the framework's own synchronous rollout functions, and the prefix of its own data sources.
    rollout_functions: tuple[str, ...] = ()
    data_sources: tuple[str, ...] = ()
    #: The module with the framework's own functions for importance sampling.
    tis_module = ""
    #: The files beside Megatron's tracker file by which the framework recognizes a model in --load.
    model_files: tuple[str, ...] = ()
    #: The file below --save in which those data sources keep their position after a rollout.
    position_file = "rollout/global_dataset_state_dict_{}.pt"
    #: Whether the framework itself omits the samples whose advantage is zero.
    omits_zero_advantages = False
    #: Whether the script also saves the actor in the steps in which only the critic trains.
    saves_idle_actor = False
    #: Whether the critic's optimizer has options of its own, which the actor's checkpoint records.
    has_critic_options = False
    #: Why --run-dir does not turn on --low-memory-logprobs, or "".
    against_low_memory_default = ""
    #: Whether the script evaluates after its last rollout, whatever the interval.
    evaluates_last_rollout = False
    #: Among the options in a checkpoint: the names of which any marks it as this framework's, and the base model's path.
    saved_mark: str
    saved_base_option = "hf_checkpoint"

    # The options

    def read(self, parse: Callable[[], Any]) -> tuple[Namespace, object]:
        """Call the framework's parser, and return (the options, what the script receives)."""
        return (args := parse()), args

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

    def asks_for_cells(self, words: Sequence[str]) -> bool:
        """Return whether a command line chooses a number of trainer cells through the framework's own options."""
        return False

    def dump_omits_prefill_graphs(self, offloads: bool, is_colocated: bool) -> bool:
        """Return whether the framework turns off SGLang's prefill graphs in such a run."""
        return offloads

    def check_recording(self, args: Namespace, typed_options: Mapping[str, object]) -> None:
        """Warn if the rollouts that this launch dumps would not show the load of the real run."""

    def convert_to_hf(self, options: Namespace, parameters: NamedTensors) -> NamedTensors:
        """Convert an unwrapped model's whole parameters to Hugging Face's tensors, given a checkpoint's options."""
        raise NotImplementedError

    # The prompts

    def without_open_groups(self, source: type) -> type:
        """Return a data source class like `source` that leaves the saving of its open groups to `KeepsOpenSamples`."""
        return source

    # The servers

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

    def evaluates_at_start(self, args: Namespace) -> bool:
        """Return whether the script evaluates before the first rollout of a resume too."""
        return False

    def has_own_router(self, args: Namespace) -> bool:
        """Return whether the run has the framework's own router, and not sglang-router."""
        return False

    def router_port(self, options: Any) -> int:
        """Return the port of a router, given the argument of the function that runs it."""
        return int(options.port)

    # The trainer

    def accepts_tis_function(self, args: Namespace) -> bool:
        """Return whether the run's loss works with a --custom-tis-function-path that is not the framework's own."""
        return True

    def use_trainer_cells(self, args: Namespace) -> None:
        """Make the framework train in cells. Call this in the driver. Raise ConfigError for unsupported options."""
        raise NotImplementedError

    def further_tokens(self, args: Namespace, batch: Mapping[str, Any], logits: Any, until: ExitStack) -> Any:
        """For --low-memory-logprobs, return the tokens [B * T, k] whose logprobs the loss needs beside the sampled ones.

        Return None if it needs none. Otherwise, make the loss read them from `SealedLogits` until the stack is closed.
        """

    def with_nuclei(self, arguments: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return the arguments of `get_log_probs_and_entropy`, with any nuclei in `top_p_token_ids` and its offsets."""
        return arguments

    def has_old_logprob_pass(self, args: Namespace) -> bool:
        """Return whether the policy's old logprobs get a forward pass, in a run that does not take the rollout's."""
        raise NotImplementedError

    def needing_old_logprobs(self, args: Namespace) -> list[str]:
        """Return the options because of which a lean rollout keeps that pass."""
        raise NotImplementedError

    def omit_old_logprobs(self, args: Namespace, until: ExitStack) -> None:
        """In a train actor, omit that pass until the stack is closed. This is called only if no option needs it."""
        raise NotImplementedError


_current: Adapter | None = None


def adapter() -> Adapter:
    """Return the adapter of this process. In the framework's actors, it is that of the package that they have imported."""
    if _current is not None:
        return _current
    for framework, *_ in release_folders():
        if framework in sys.modules:
            return use_adapter(installed_adapter(framework))
    raise RuntimeError("this process has imported no RL framework, so it has no adapter; call use_adapter first")


def use_adapter(chosen: Adapter) -> Adapter:
    """Make `adapter` return `chosen` in this process."""
    global _current
    _current = chosen
    return chosen


def release_folders() -> list[tuple[str, int, int]]:
    """Return the framework and the version of each supported release, oldest first."""
    names = (_FOLDER.fullmatch(path.parent.name) for path in Path(__file__).parent.glob("*/adapter.py"))
    return sorted((name[1], int(name[2]), int(name[3])) for name in names if name)


def adapter_of(framework: str, major: int, minor: int) -> Adapter:
    """Return the adapter of a release. This does not import the framework."""
    chosen: Adapter = importlib.import_module(f"{__package__}.{framework}_{major}_{minor}.adapter").ADAPTER
    return chosen


def installed_adapter(framework: str) -> Adapter:
    """Return the adapter for the installed tree of a framework, which may be a fork with any version number.

    The folder of an older release names a `MARKER`, which is a file that the newer releases have lost.
    """
    *older, newest = (release for release in release_folders() if release[0] == framework)
    spec = importlib.util.find_spec(framework)
    for release in older:
        marker = importlib.import_module("{}.{}_{}_{}".format(__package__, *release)).MARKER
        if spec and any(Path(folder, marker).exists() for folder in spec.submodule_search_locations or ()):
            return adapter_of(*release)
    return adapter_of(*newest)
