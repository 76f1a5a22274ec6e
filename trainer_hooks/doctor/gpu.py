"""`doctor --gpu`: `python -m trainer_hooks.doctor.gpu SERVER_FLAGS` checks that server, and prints a report."""

from __future__ import annotations

import shlex
import sys
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path

import httpx
import torch

from megatron_rollout import __version__
from megatron_rollout.model.architecture import Architecture
from megatron_rollout.model.fp8_layout import with_fp8
from megatron_rollout.model.hf_config import read_architecture
from megatron_rollout.runtime import device
from megatron_rollout.serve.args import make_spec, parse
from megatron_rollout.types import RolloutSpec
from trainer_hooks.doctor.checks import ERROR, OK, WARNING, Finding
from trainer_hooks.doctor.comparison import Comparison
from trainer_hooks.doctor.probe import installed_version
from trainer_hooks.doctor.server import NotChecked, ServerFailed, start

_PACKAGES = ("torch", "triton", "megatron-core", "flash-attn-4", "transformers")


def _settings(flags: Sequence[str]) -> tuple[RolloutSpec, Architecture]:
    spec = make_spec(parse(flags))
    return spec, with_fp8(read_architecture(spec.hf_checkpoint), spec.hf_checkpoint, spec.engine)


def examine(
    flags: Sequence[str], spec: RolloutSpec, architecture: Architecture, log: Path, speeds: dict[int, float]
) -> Iterator[Finding]:
    """Start a server, and yield the result of each check until the server fails.

    `speeds` receives the measured tokens per second by batch size.
    """
    name = "start"
    print(f"Starting a server with {shlex.join(flags)}; its log is {log}", file=sys.stderr)
    try:
        with start(flags, log) as server:
            if reason := server.call("/server_info")["drafts_off_reason"]:
                yield Finding(WARNING, "default drafts", f"speculative decoding is off, because {reason}")
                spec = replace(spec, engine=spec.engine.without_draft_defaults())
            comparison = Comparison(server, spec, architecture, lora="--enable-lora" in flags)
            precision = str(comparison.precision).removeprefix("torch.")
            yield Finding(OK, name, f"the tolerances are three times the effect of rounding to {precision}")
            for name, check in comparison.checks.items():
                try:
                    passed, text = check()
                    finding = Finding(OK if passed else ERROR, name, text)
                except NotChecked as reason:
                    finding = Finding(WARNING, name, f"not checked: {reason}")
                print(f"  {name}: {finding.level}", file=sys.stderr)
                speeds |= comparison.tokens_per_s
                yield finding
    except (ServerFailed, httpx.HTTPError) as error:
        end = log.read_text(errors="replace").splitlines()[-30:]
        yield Finding(ERROR, name, str(error) or type(error).__name__, "\n".join(["The server's log ends with:", *end]))


def _alternatives(
    flags: Sequence[str], spec: RolloutSpec, fp8: bool, failed: set[str]
) -> Iterator[tuple[str, list[str]]]:
    """Yield (advice, server flags) for each way to turn off a feature that may have failed the checks, cheapest first."""
    engine = spec.engine
    with_prefixes = engine.prefix_caching and failed <= {"prefix hit", "weight update", "preemption"}
    with_flash = engine.attention_backend != "triton" and installed_version("flash-attn-4")
    for applies, added, removed in (
        (failed == {"sleep"} and engine.kv_cache_management_mode == "offload", "--rollout-kv-mode recompute", ""),
        (failed == {"sleep"} and spec.releasable_weights, "", "--enable-memory-saver"),
        (with_prefixes, "--disable-radix-cache", "--rollout-prefix-cache"),
        (engine.draft_defaults, "--no-rollout-drafts", ""),
        (engine.without_draft_defaults().draft_tokens, "--speculative-num-draft-tokens 1", ""),
        (engine.kv_cache_dtype != "auto", "--kv-cache-dtype auto", ""),
        (fp8, "--rollout-fp8-weights dequantize", ""),
        (spec.attention_dp > 1, "--dp-size 1", ""),
        (with_flash, "--rollout-attention-backend triton", ""),
        (engine.attention_backend != "torch", "--rollout-attention-backend torch", "--true-on-policy"),
    ):
        advice = [f"with {added}"] if added else []
        advice += [f"without {removed}"] if removed in flags else []
        if applies and advice:
            yield " and ".join(advice), [*(flag for flag in flags if flag != removed), *added.split()]


def _remedy(flags: Sequence[str], spec: RolloutSpec, fp8: bool, failed: set[str], logs: Path) -> str:
    """Rerun the checks with one feature at a time turned off, and return a sentence on which change avoids the failure."""
    tried: list[str] = []
    for advice, changed in _alternatives(flags, spec, fp8, failed):
        try:
            settings = _settings(changed)
        except ValueError:  # For example, dequantized weights may not fit.
            continue
        tried.append(advice)
        if all(finding.level != ERROR for finding in examine(changed, *settings, logs / f"retry-{len(tried)}.log", {})):
            return f"No check fails {advice}."
    return f"It also fails {', or '.join(tried)}." if tried else "No flag avoids that."


def main(flags: Sequence[str]) -> int:
    try:
        if not device.on_gpu():
            raise ValueError("no GPU is usable here; run doctor without --gpu to see why")
        spec, architecture = _settings(flags)
    except (ValueError, OSError) as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    logs = Path(tempfile.mkdtemp(prefix="megatron-rollout-doctor-"))
    speeds: dict[int, float] = {}
    findings = list(examine(flags, spec, architecture, logs / "server.log", speeds))
    failed, unchecked = ([result.subject for result in findings if result.level == level] for level in (ERROR, WARNING))
    if failed:
        summary = f"FAILED: {', '.join(failed)}. {_remedy(flags, spec, architecture.fp8, set(failed), logs)}"
    elif unchecked:
        summary = f"INCOMPLETE: nothing failed, but {', '.join(unchecked)} could not be checked."
    else:
        summary = "PASSED."
    if speeds:
        summary += f" Tokens per second by batch size: {', '.join(f'{n}: {speed:.0f}' for n, speed in speeds.items())}."
    versions = [f"{package} {version}" for package in _PACKAGES if (version := installed_version(package))]
    print(f"Report to paste into an issue:\n```text\nmegatron-rollout {__version__}, {', '.join(versions)}")
    gpus = f"{spec.tp * spec.pp} x {torch.cuda.get_device_name()}"
    print(f"{gpus}, CUDA {torch.version.cuda}, NCCL {device.nccl_version()}")
    print(shlex.join(flags))
    for finding in findings:
        print(f"{finding.level:8}{finding.subject:17}{finding.text}\n{finding.remedy}".rstrip())
    print(f"{summary}\n```")
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
