"""Turn the server options of a slime or Miles script into the engines to compare, and into their command lines."""

from __future__ import annotations

import argparse
import copy
import shlex
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NoReturn
from urllib.parse import urlsplit

from megatron_rollout.config.engine import ENGINE_FLAGS
from megatron_rollout.config.flags import Number, count, option_group
from megatron_rollout.serve.speculation_flags import BLOCK_DRAFTERS, BY_DEFAULT
from trainer_hooks.frameworks.rollouts.run_settings import Options, by_name, is_passed_on
from trainer_hooks.frameworks.servers.drafts import makes_ngram_drafts

SGLANG, MEGATRON = "sglang", "megatron"
#: The options that turn off our n-gram drafts. A comparison has only those that its command line gives.
_DRAFTS_ON = dict.fromkeys(("no_rollout_drafts", "deterministic", "sglang_enable_deterministic_inference"), False)
#: What slime gives every server and its router, as far as it matters here.
_SERVER_FLAGS = ("--host", "127.0.0.1", "--trust-remote-code", "--skip-server-warmup", "--enable-metrics")
_ROUTER_FLAGS = (
    *("--host", "127.0.0.1", "--prometheus-host", "127.0.0.1", "--log-level", "warn"),
    *("--balance-abs-threshold", "10", "--balance-rel-threshold", "1.2", "--request-timeout-secs", "14400"),
    *("--disable-circuit-breaker", "--disable-health-check"),
)
#: Miles leaves these at the router's defaults.
_MILES_BALANCE = {"--router-balance-abs-threshold": ["64"], "--router-balance-rel-threshold": ["1.5"]}
_SEVERAL_KINDS_OF_SERVERS = ("--sglang-config", "--prefill-num-servers")


@dataclass(frozen=True)
class Engine:
    """One configuration to compare: servers that we start anew in each round, or running ones at `url`.

    Attributes:
        kind: `SGLANG`, `MEGATRON`, or the name of an engine with a URL.
        flags: Each server's command-line flags, except its ports, GPUs and seed.
        concurrency: How many episodes run at once, or None for all.
        script_options: What a launch script needs in order to get this engine.
        ngram_drafts: Whether it is our engine with n-gram speculative decoding, the default for most models.
    """

    name: str
    kind: str
    url: str = ""
    python: Sequence[str] = ()
    flags: Sequence[str] = ()
    servers: int = 1
    gpus_per_server: int = 1
    router_python: Sequence[str] = ()
    router_flags: Sequence[str] = ()
    concurrency: int | None = None
    script_options: Sequence[str] = ()
    ngram_drafts: bool = False

    @property
    def is_seeded(self) -> bool:
        return "--deterministic" in self.flags or "--enable-deterministic-inference" in self.flags

    @property
    def drafts(self) -> bool:
        has_algorithm = any(flag.startswith("--speculative-algo") for flag in self.flags)
        return has_algorithm or (self.ngram_drafts and not self.is_seeded)

    @property
    def has_router(self) -> bool:
        """Whether the servers need a router. One server does only if the router chooses among its attention DP ranks."""
        return self.servers > 1 or "--dp-aware" in self.router_flags

    def server_command(self, number: int, port: int, nccl_port: int, seed: int) -> list[str]:
        """Return the command line of the server `number`. SGLang also takes the ports that follow `nccl_port`."""
        instance_flags = ["--port", str(port), "--base-gpu-id", str(number * self.gpus_per_server)]
        instance_flags += ["--random-seed", str(seed + number)]
        if self.kind == SGLANG:
            instance_flags += ["--nccl-port", str(nccl_port), "--dist-init-addr", f"127.0.0.1:{nccl_port + 1}"]
            return [*self.python, "-m", "sglang.launch_server", *self.flags, *instance_flags]
        return [*self.python, "-m", "megatron_rollout.serve", *self.flags, *instance_flags]

    def router_command(self, urls: Sequence[str], port: int, metrics_port: int) -> list[str]:
        """Return the command line of the router in front of the servers at `urls`."""
        program = [*self.router_python, "-m", "sglang_router.launch_router"]
        addresses = ["--port", str(port), "--prometheus-port", str(metrics_port), "--worker-urls", *urls]
        return [*program, *_ROUTER_FLAGS, *self.router_flags, *addresses]


def add_server_options(parser: argparse.ArgumentParser) -> None:
    """Add the server options that a --variant may change, except the --sglang-* and --router-* ones that pass through."""
    title = "Servers, as in your script (also any --sglang-... and --router-... option)"
    add = option_group(parser, title)
    add("--rollout-num-gpus-per-engine", count, "GPUs of each server.", 1)
    add("--sglang-pp-size --sglang-pipeline-parallel-size", count, "Pipeline stages of each server.", 1)
    add("--sglang-server-concurrency", count, "Episodes in flight for each server.", 512)
    add("--sglang-router-policy", str, "Miles' name for --router-policy.")
    add("--rollout-pipeline-model-parallel-size", count, "Pipeline stages of each Megatron server.")
    for flag in ENGINE_FLAGS:
        flag.add_to(parser, title, "launcher")


def out_of_range(parser: argparse.ArgumentParser, args: argparse.Namespace) -> Iterator[str]:
    """Yield a problem for each number that its option does not allow."""
    for action in parser._actions:
        if isinstance(action.type, Number) and (value := getattr(args, action.dest)) is not None:
            yield from action.type.problems(action.option_strings[0], value)


def engines_of(
    args: argparse.Namespace, others: Options, gpus: int | None, return_nuclei: bool = False
) -> list[Engine]:
    """Return the engines to compare, with the baseline first. Raises ValueError for invalid options.

    Args:
        others: The options that the parser does not know.
        gpus: How many GPUs the started servers share, or None for one server on the CPU.
        return_nuclei: Whether the requests ask for each token's nucleus (its top-p token ids).
    """
    engines = [_running(text, args) for text in args.url]
    wanted = list(args.variant)
    if not args.url:
        wanted = [*([] if args.no_sglang else [SGLANG]), MEGATRON, *wanted]
    if wanted and not args.hf_checkpoint:
        raise ValueError("--hf-checkpoint is needed to start servers; give it, or running servers with --url")
    engines += [_started(text, args, others, gpus, return_nuclei) for text in wanted]
    names = [engine.name for engine in engines]
    if len(set(names)) != len(names) or len(names) < 2:
        raise ValueError(f"at least two engines with different names are needed, got {names}; add --url or --variant")
    return engines


def _running(text: str, args: argparse.Namespace) -> Engine:
    name, _, url = text.partition("=")
    if not name or urlsplit(url).scheme not in ("http", "https") or not urlsplit(url).hostname:
        raise ValueError(f"--url {text}: must have the form NAME=http://HOST:PORT")
    concurrency = None
    if args.rollout_num_gpus:
        servers = max(1, args.rollout_num_gpus // args.rollout_num_gpus_per_engine)
        concurrency = servers * args.sglang_server_concurrency
    return Engine(name, name, url=url, concurrency=concurrency)


def _started(text: str, script: argparse.Namespace, others: Options, gpus: int | None, return_nuclei: bool) -> Engine:
    kind, args, changed = _variant(text, script)
    for name in _SEVERAL_KINDS_OF_SERVERS:
        if name in others | changed:
            raise ValueError(
                f"{name}: compare cannot start several kinds of servers; start them yourself, and give --url"
            )
    passed = {name: values for name, values in (others | changed).items() if is_passed_on(name)}
    if kind == MEGATRON and "".join(passed.get("--sglang-speculative-algorithm", ())).upper() in BLOCK_DRAFTERS:
        # Our engine would refuse these, and competes with its n-grams.
        passed = {name: values for name, values in passed.items() if not name.startswith("--sglang-speculative-")}
    size, stages = args.rollout_num_gpus_per_engine, args.sglang_pp_size
    if (gpus or size) % size or size % stages:
        raise ValueError(
            f"{text}: servers of {size} GPUs (--rollout-num-gpus-per-engine) must divide the {gpus or size} GPUs here, "
            f"and {stages} pipeline stages must divide a server; for servers on several nodes, give --url"
        )
    flags = ["--model-path", args.hf_checkpoint, *_SERVER_FLAGS, *_without_prefix("--sglang-", passed)]
    flags += ["--tp-size", str(size // stages), "--pp-size", str(stages)]
    if args.use_rollout_routing_replay:
        flags.append("--enable-return-routed-experts")
    script_options = ["--rollout-num-gpus-per-engine", str(size)]
    if stages > 1:
        script_options += ["--sglang-pp-size", str(stages)]
    if args.sglang_server_concurrency != script.sglang_server_concurrency:
        script_options += ["--sglang-server-concurrency", str(args.sglang_server_concurrency)]
    if args.sglang_router_policy != script.sglang_router_policy:
        script_options += ["--sglang-router-policy", args.sglang_router_policy]
    for name, values in passed.items():
        if values != args.recorded_options.get(name):  # The script has those already.
            script_options += [name, *values]
    python = sglang_python = shlex.split(args.sglang_python or shlex.quote(sys.executable))
    if kind == MEGATRON:
        if args.drops_late_groups and not (args.rollout_drafts or "--sglang-speculative-algorithm" in passed):
            args.no_rollout_drafts = True  # The launcher would do the same.
        flags += [BY_DEFAULT, *_megatron_options(args)]
        if return_nuclei:  # The router drops that field of the requests.
            flags.append("--enable-return-top-p-token-ids")
        backend = ["--rollout-backend", MEGATRON]
        python = [sys.executable]
        if args.rollout_python:  # The variables would point it to the framework's packages.
            python = ["env", "-u", "PYTHONPATH", "-u", "PYTHONHOME", args.rollout_python]
            backend += ["--rollout-python", args.rollout_python]
        script_options = [*backend, *script_options, *_megatron_options(args)]
    servers = (gpus or size) // size
    return Engine(
        name=" ".join(text.split()),
        kind=kind,
        python=python,
        flags=flags,
        servers=servers,
        gpus_per_server=size,
        router_python=sglang_python,
        router_flags=_without_prefix("--router-", _routing(args, passed)),
        concurrency=servers * args.sglang_server_concurrency,
        script_options=script_options,
        ngram_drafts=kind == MEGATRON and makes_ngram_drafts(argparse.Namespace(**_DRAFTS_ON | vars(args))),
    )


def _routing(args: argparse.Namespace, passed: Options) -> Options:
    """Return the script's `passed` options, plus the router options that Miles would derive from `args`."""
    options = dict(passed)
    if args.framework == "miles" or args.use_session_server:
        options = _MILES_BALANCE | options
        if "--sglang-enable-dp-attention" in options:
            options["--router-dp-aware"] = []
    if args.sglang_router_policy:
        options["--router-policy"] = [args.sglang_router_policy]
    elif args.use_session_server:
        options["--router-policy"] = ["manual"]
        if options.get("--router-assignment-mode", ["random"]) == ["random"]:
            options["--router-assignment-mode"] = ["min_load"]
    return options


def _variant(text: str, script: argparse.Namespace) -> tuple[str, argparse.Namespace, Options]:
    """Parse a --variant. Return its engine kind, the script's options with its changes, and its pass-through options."""

    def reject(problem: str) -> NoReturn:
        raise ValueError(f"--variant {text!r}: {problem}")

    kind, *words = shlex.split(text) or [""]
    if kind not in (SGLANG, MEGATRON):
        reject(f"must begin with {SGLANG} or {MEGATRON}, as in 'megatron --no-rollout-drafts'")
    parser = argparse.ArgumentParser(allow_abbrev=False, add_help=False)
    parser.error = reject  # type: ignore[method-assign,assignment]
    add_server_options(parser)
    args, rest = parser.parse_known_args(words, copy.copy(script))
    for problem in out_of_range(parser, args):
        reject(problem)
    changed = by_name(rest)
    for name, values in changed.items():
        if not is_passed_on(name) and name not in _SEVERAL_KINDS_OF_SERVERS:
            reject(f"{name or values[0]} is not a server option of a script; those of SGLang begin with --sglang-")
    if kind == SGLANG and _megatron_options(args) != _megatron_options(script):
        reject(f"it has an option that only {MEGATRON} takes")
    return kind, args, changed


def _megatron_options(args: argparse.Namespace) -> list[str]:
    """Return the options that only our server has, which are the same in a script and on its own command line."""
    words = []
    for flag in ENGINE_FLAGS:
        value = flag.value(args, "launcher")
        if "server" in flag.only and value is not None and value != flag.trainer_default:
            words += [flag.name] if flag.kind is None else [flag.name, str(value)]
    if args.rollout_pipeline_model_parallel_size:
        words += ["--rollout-pipeline-model-parallel-size", str(args.rollout_pipeline_model_parallel_size)]
    return words


def _without_prefix(prefix: str, options: Options) -> list[str]:
    words = []
    for name, values in options.items():
        if name.startswith(prefix):
            words += [f"--{name.removeprefix(prefix)}", *values]
    return words
