"""Run the jobs of `jobs.py` without a GPU, in an environment from `tests/hosts/make_env.sh`.

The trainers keep bfloat16 and Transformer Engine's modules. They get the testbed's patches, and kernels in plain torch.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import os
import sys
from argparse import Namespace
from pathlib import Path
from types import ModuleType

from benchmarks import ROOT
from benchmarks.image.jobs import Image, Job, Unusable
from megatron_rollout.patches import Original, patch, wrapper_of

_ON_CPU = "--distributed-backend gloo --attention-backend auto --no-persist-layer-norm"
#: What every job would import beyond the testbed's usual libraries.
_PRELOADED = (
    "torch._dynamo",
    "transformers.models.qwen3.modeling_qwen3",
    "transformers.models.auto.tokenization_auto",
    "sglang.srt.server_args",
    "sglang_router.launch_router",
)


class Rehearsal(Image):
    """The framework's test environment. Its processes are forks that have done their imports."""

    has_fp8 = True

    def __init__(self, limit_s: float) -> None:
        super().__init__(os.environ.get("ROLLOUT_PYTHON", str(ROOT / ".venv/bin/python")), limit_s)
        sys.path.insert(0, str(ROOT / "tests/hosts/support"))
        from environment import use_testbed, use_transformer_engine

        use_testbed()
        try:
            use_transformer_engine()
        except FileNotFoundError as error:
            raise Unusable(f"a rehearsal needs the framework's test environment: {error}") from None
        site = Path(__file__).with_name("site")  # The forks run only the sitecustomize of their server.
        os.environ.update(
            TESTBED_BFLOAT16="1", IMAGE_REHEARSAL="1", PYTHONPATH=f"{site}{os.pathsep}{os.environ['PYTHONPATH']}"
        )
        self._at_exit = contextlib.ExitStack()
        atexit.register(self._at_exit.close)

    def _count_gpus(self) -> int:
        return 0

    def _options(self, job: Job) -> list[str]:
        import sglang_servers

        return [*super()._options(job), *_ON_CPU.split(), *(sglang_servers.OPTIONS if _has_sglang(job) else ())]

    def _servers_python(self, job: Job) -> Path:
        from framework_runs import PYTHON

        return self._interpreted_python if "--true-on-policy" in job.options else Path(PYTHON)

    @functools.cached_property
    def _interpreted_python(self) -> Path:
        from interpreted_kernels import servers_python

        return self._at_exit.enter_context(servers_python())

    def _environment(self, job: Job) -> dict[str, str]:
        import sglang_servers
        from framework_runs import forks

        environment = super()._environment(job) | forks(*_PRELOADED).variables
        return environment | (sglang_servers.job_variables() if _has_sglang(job) else {})


def _has_sglang(job: Job) -> bool:
    return not {"--rollout-backend", "--debug-train-only"} & set(job.options)


def prepare_actors(actor: ModuleType) -> None:
    """Patch each train actor as it starts. A --custom-megatron-init-path would make --lean-steps keep every pass."""

    @wrapper_of(actor, "init")
    def patch_and_initialize(original: Original, args: Namespace, *rest: object, **options: object) -> None:
        """A rehearsal has no GPU."""
        _patch_actor(args)
        original(args, *rest, **options)


def _patch_actor(args: Namespace) -> None:
    """Add what a train actor needs for some options."""
    # The fake of Transformer Engine's kernels has set these in the fork server, whose variables a fork loses.
    os.environ.update(NVTE_MASKED_SOFTMAX_FUSION="0", NVTE_TORCH_COMPILE="0", TRITON_INTERPRET="1")
    megatron = vars(args).get("backend", args)  # Miles v0.2.1 keeps Megatron's options apart, and freezes them.
    if megatron.moe_permute_fusion:
        megatron.moe_permute_fusion = False  # Its Triton kernels have no fake.
    if vars(args).get("true_on_policy"):
        from interpreted_kernels import use_interpreter

        use_interpreter()
    if megatron.fp8:  # Recomputation then uses Transformer Engine's own function, and these runs have no dropout.
        for name in ("_get_cuda_rng_state", "_set_cuda_rng_state"):
            patch("transformer_engine.pytorch.distributed", name, lambda *_, **__: None, reason="There is no GPU.")
