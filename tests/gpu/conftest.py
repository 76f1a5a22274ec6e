"""Tests on GPUs, real or simulated.

`tests/simulated_gpu/run pytest tests/gpu` runs them on the simulated GPU, with the narrow shapes of `sizes`. It skips those
with the marker `real_gpu`, which says what the simulation lacks.

On a machine with exactly one GPU, the ranks of multi-GPU tests share it over NCCL (see `shared_gpu`). Elsewhere, a test
is skipped if there are too few GPUs. REHEARSE_ON_CPU=1 runs the multi-GPU tests over gloo, to debug the tests
themselves.
"""

from __future__ import annotations

import gc
import importlib.util
import inspect
import os
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch

sys.path.append(str(Path(__file__).parents[2]))  # The tests import `benchmarks.shapes`, which no wheel has.
os.environ["RAY_ENABLE_AUTO_CONNECT"] = "0"  # A test that needs Ray must start it explicitly.

from on_simulated_gpu import touched_gpus  # noqa: E402
from sizes import SIMULATED, narrow_the_shapes, sized  # noqa: E402

#: The reasons that the marker `real_gpu` may give.
NOT_SIMULATED = ("speed", "real sizes", "the bits of tensor cores", "a backward pass", "a CUDA library")
#: The GPU of pytest's own process. On GPU 0, code that has lost its device would pass.
OWN_GPU = sized(0, 5)


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "gpus(n): needs n GPUs")
    config.addinivalue_line("markers", "alone: other processes on the GPU change the memory or speed that it measures")
    config.addinivalue_line("markers", f"real_gpu(reason, detail): needs one of: {', '.join(NOT_SIMULATED)}")


def _share_the_gpu() -> None:
    paths = [str(Path(__file__).with_name("shared_gpu")), *os.environ.get("PYTHONPATH", "").split(os.pathsep)]
    os.environ["PYTHONPATH"] = os.pathsep.join(dict.fromkeys(filter(None, paths)))


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    found = torch.cuda.device_count() if torch.cuda.is_available() else 0
    for item in items:
        if Path(__file__).parent not in item.path.parents:
            continue
        if real := item.get_closest_marker("real_gpu"):
            if real.args[0] not in NOT_SIMULATED:
                raise pytest.UsageError(f"{item.nodeid}: real_gpu takes one of {NOT_SIMULATED}, got {real.args[0]!r}")
            item.add_marker(pytest.mark.skipif(SIMULATED, reason=f"needs a real GPU for {': '.join(real.args)}"))
        marker = item.get_closest_marker("gpus")
        needed = marker.args[0] if marker else 1
        if needed > 1 and found == 1:
            _share_the_gpu()
        elif found < needed and not (needed > 1 and os.environ.get("REHEARSE_ON_CPU") == "1"):
            item.add_marker(pytest.mark.skip(reason=f"needs {needed} GPU(s), {found} found"))


@pytest.fixture(scope="session", autouse=True)
def _references_in_torch() -> None:
    """With flash-linear-attention installed, transformers would call its kernels even for a model on the CPU."""
    for family in ("qwen3_5", "qwen3_5_moe", "qwen3_next") if importlib.util.find_spec("fla") else ():
        module = importlib.import_module(f"transformers.models.{family}.modeling_{family}")
        for name in ("torch_chunk_gated_delta_rule", "torch_recurrent_gated_delta_rule"):
            setattr(module, name, inspect.unwrap(getattr(module, name)))


@pytest.fixture(scope="session", autouse=True)
def _narrow_shapes() -> None:
    if SIMULATED:
        narrow_the_shapes()


@pytest.fixture(scope="session", autouse=True)
def gpu_reports(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Provide the directory in which each process reports the simulated GPUs that it touches."""
    directory = tmp_path_factory.mktemp("gpus")
    if SIMULATED:
        os.environ["SIMULATED_CUDA_REPORT"] = str(directory)
        torch.cuda.set_device(OWN_GPU)
    return directory


@pytest.fixture(autouse=True)
def _one_gpu_per_process(gpu_reports: Path) -> Iterator[None]:
    """Fail the test in which a process touches a second GPU."""
    before = touched_gpus(gpu_reports)
    yield
    assert not [gpus for pid, gpus in touched_gpus(gpu_reports).items() if len(gpus) > 1 and gpus != before.get(pid)]


@pytest.fixture
def long_prompts(monkeypatch: pytest.MonkeyPatch) -> tuple[list[tuple[int, ...]], dict[str, int]]:
    """Return three groups of three equal prompts, and engine settings with which their steps exceed the largest graph."""
    from engine_support import prompts

    from megatron_rollout.engine import cuda_graphs, runner

    for module in (cuda_graphs, runner) if SIMULATED else ():
        monkeypatch.setattr(module, "MAX_PREFILL_GRAPH", 128)
    texts = prompts(3, 8000, shortest=sized(2500, 330), longest=sized(5000, 500))
    return [text for text in texts for _ in range(3)], dict(max_sequence_length=8192, max_tokens=sized(4096, 384))


@pytest.fixture(scope="session")
def world() -> Iterator[None]:
    """Initialize this process as a one-rank cell."""
    from megatron_rollout.distributed import parallel
    from megatron_rollout.runtime import device

    device.setup_process(local_rank=OWN_GPU)
    store, _ = parallel.serve_store("127.0.0.1")
    parallel.init_world(store, rank=0, world_size=1)
    parallel.init_megatron()
    yield


@pytest.fixture
def make_rank(world: None, tmp_path: Path) -> Iterator[Callable[..., Any]]:
    """Provide `make_rank(model, **engine_settings)`, which builds a `RolloutRank` with random weights."""
    from benchmarks.shapes import write_config
    from megatron_rollout.config.engine import EngineConfig
    from megatron_rollout.rank.rollout_rank import RolloutRank
    from megatron_rollout.types import RolloutSpec

    made: list[Any] = []

    def make(model: str = "0.5b", *, std: float = 0.02, **settings: Any) -> Any:
        defaults: dict[str, Any] = dict(max_sequence_length=512, max_requests=64, buffer_size_gb=2.0, num_cuda_graphs=4)
        defaults |= sized({}, dict(max_tokens=256))
        engine = EngineConfig.for_device("cuda", **(defaults | settings))
        spec = RolloutSpec(str(write_config(model, tmp_path)), engine, load_weights=False)
        rank = RolloutRank(spec)
        rank.do_randomize_weights(0, std=std)
        made.append(rank)
        return rank

    yield make
    for rank in made:
        rank.engine.runner = None  # Reference cycles would otherwise keep the KV cache and the graphs allocated.
    made.clear()
    gc.collect()
    torch.cuda.empty_cache()
