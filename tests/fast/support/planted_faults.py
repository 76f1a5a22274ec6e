"""Faults of the engine's CUDA path, and short scenarios on the simulated GPU that should notice them.

    python planted_faults.py DIRECTORY

DIRECTORY has a checkpoint of each of `FAMILIES`. The program reads names of faults or scenarios, one per line, and answers
each with a line of JSON. It imports the slow libraries once, and forks ranks that import a changed copy of the plugin.
"""

import json
import multiprocessing
import os
import random
import shutil
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple

PLUGIN = Path(__file__).parents[3] / "plugins" / "megatron_rollout"
_LIMIT_S = 120


class Fault(NamedTuple):
    """`changes` maps pieces of the source in `place`, a file or a folder, to their replacements.

    `symptom` is a pattern for the scenario's error. Without one, the fault must change tokens or logprobs.
    """

    scenario: str
    place: str
    changes: dict[str, str]
    symptom: str | None = None


FAULTS = {
    "one staging buffer and no wait": Fault(
        "drafts",
        "engine/step_inputs.py",
        {"self._staging.reverse()": "", "copied.synchronize()": ""},
        "changed a pinned buffer",
    ),
    "tokens read before their event": Fault(
        "drafts", "engine/engine.py", {"step.done.synchronize()": ""}, "before it has waited"
    ),
    "the event recorded before the sampling": Fault(
        "drafts",
        "engine/runner.py",
        {
            "    step.done.record()\n": "\n",
            "self._sample(step, hidden)": "step.done.record(); self._sample(step, hidden)",
        },
        "before it has waited",
    ),
    "block table replaced instead of updated": Fault(
        "drafts",
        "engine/forward.py",
        {'self.inputs["table"].index_put_(': 'self.inputs["table"] = self.inputs["table"].index_put('},
        "freed since its capture",
    ),
    "sampler tables replaced instead of updated": Fault(
        "drafts",
        "engine/sampler",
        {
            "table[index] = column.to(table.dtype)": "self._tables[name] = table.index_put((index,), column.to(table.dtype))"
        },
        "freed since its capture",
    ),
    "old value baked into a graph": Fault(
        "drafts", "engine/speculation", {"self._lagging.fill_(lagging)": "self._lagging = self._rows[int(lagging)]"}
    ),
    "host wait in a graph": Fault(
        "drafts",
        "engine/speculation",
        {"requests=requests,": "requests=int(self._decoding) + 1,"},
        "during the capture",
    ),
    "data-dependent shape in a graph": Fault(
        "drafts", "kernels/verification.py", {"matches.contiguous(),": "matches[matches],"}, "during the capture"
    ),
    "places not padded": Fault("drafts", "engine", {"padded(batch.places, size, self._padding_place)": "batch.places"}),
    "merges not padded": Fault(
        "shrinking batch",
        "engine/attention",
        {'padded(arrays["merges"], min(size, self.context.config.max_decode_tokens))': 'arrays["merges"]'},
        "_merge accesses byte",
    ),
    "tensor left on the host": Fault(
        "drafts",
        "engine/speculation",
        {"to_device(torch.tensor(requests), device())": "torch.tensor(requests)"},
        "on the same device",
    ),
    "capture stream does not wait": Fault(
        "drafts", "engine/cuda_graphs.py", {"CUDAGraph()\n        torch.cuda.synchronize()": "CUDAGraph()"}, "races"
    ),
    "cache unmapped during its offload": Fault(
        "recurrent states",
        "engine/cache",
        {"torch.cuda.synchronize(self.device)": ""},
        "unmapped while the GPU may still use it",
    ),
    "kernel reads past its input": Fault(
        "drafts",
        "kernels/moe.py",
        {"mask=pair < pairs, other=-1).to(tl.int32) - first\n    ours": ").to(tl.int32) - first\n    ours"},
        "_place accesses byte",
    ),
    "32-bit offset in attention": Fault(
        "large cache", "kernels/planned_attention.py", {".to(tl.int64) * K_BLOCK": " * K_BLOCK"}
    ),
    "groups replay different graphs": Fault(
        "groups", "engine/runner.py", {"size, shape.prefill)": "size, False)"}, "different collectives"
    ),
    "NaN logits index past their row": Fault(
        "NaN logits",
        "kernels/sampling.py",
        {"token = tl.minimum(token, VOCAB - 1)": "", "place, VOCAB - 1)": "place, VOCAB)"},
        "accesses byte|AssertionError",
    ),
    "MoE kernels compile while serving": Fault(
        "no prefill graphs",
        "engine/runner.py",
        {"MAX_PREFILL_GRAPH if self._sizes[True] else 2": "MAX_PREFILL_GRAPH"},
        "compiled while serving",
    ),
}


def plant(fault, package):
    """Change a copy of the plugin.

    Raises:
        LookupError: A piece of the source is gone, or is in several files.
    """
    place = package / fault.place
    files = [place] if place.is_file() else sorted(place.rglob("*.py"))
    for old, new in fault.changes.items():
        found = [path for path in files if old in path.read_text()]
        if len(found) != 1:
            raise LookupError(f"{len(found)} files in {fault.place} have {old!r}; update the fault in {__file__}")
        found[0].write_text(found[0].read_text().replace(old, new))


def _build(checkpoint, **options):
    from megatron_ranks import build_rank

    sizes = dict(max_requests=4, max_tokens=64, num_cuda_graphs=2, block_size_tokens=64, async_scheduling=True)
    return build_rank(checkpoint, dtype="bfloat16", kv_cache_management_mode="offload", **sizes | options)


def _add(engine, name, prompt):
    from megatron_rollout.types import GenerationRequest, SamplingParams

    sampling = SamplingParams(max_new_tokens=20, temperature=0, ignore_eos=True)
    engine.add(GenerationRequest(str(name), tuple(prompt), sampling))


def _results(outputs):
    return sorted((output.request_id, output.output_ids, output.logprobs) for output in outputs)


def _serve(checkpoint, **options):
    """Requests arrive beside running ones, and the engine sleeps once."""
    from megatron_ranks import drain
    from simulated_cuda import kernels

    rank = _build(checkpoint, **options)
    ready = len(kernels.compiled)
    rng = random.Random(0)
    outputs = []
    for step in range(16):
        if step in (0, 3, 4, 9, 15):
            _add(rank.engine, step, rng.choices(range(4), k=rng.randint(30, 70)))
        if step == 7:
            rank.do_release_memory()
            rank.do_resume_memory()
        outputs += rank.engine.step().finished
    outputs += drain(rank.engine).values()
    late = {kernel.name for kernel in kernels.compiled[ready:]}
    assert not late, f"compiled while serving: {late}"
    return _results(outputs)


def _shrink(checkpoint):
    """Most requests of a large batch are aborted, so that a small graph follows a large one."""
    from megatron_ranks import drain

    engine = _build(checkpoint, max_requests=64, max_tokens=256, max_sequence_length=256, num_cuda_graphs=None).engine
    for number in range(64):
        _add(engine, number, [*range(100), *range(28), number])
    for _ in range(8):
        engine.step()
    engine.abort([str(number) for number in range(3, 64)])
    return _results(drain(engine).values())


def _sample_nan(checkpoint):
    from generation_kernels import check_non_finite_logits

    check_non_finite_logits("cuda")
    return []


class Scenario(NamedTuple):
    run: Callable  # It takes the checkpoint, and returns the results.
    family: str = "qwen3_moe"
    ranks: int = 1


SCENARIOS = {
    "drafts": Scenario(partial(_serve, speculative_algorithm="ngram", speculative_adaptive=False)),
    "large cache": Scenario(partial(_serve, buffer_size_gb=40)),
    "groups": Scenario(
        partial(_serve, tp=2, attention_dp=2, max_tokens=16, max_requests=16, num_cuda_graphs=1), ranks=2
    ),
    "no prefill graphs": Scenario(partial(_serve, use_cuda_graphs_for_non_decode_steps=False, max_tokens=512)),
    # Without states to offload, the upload of their slots happens to wait for the offload of the keys.
    "recurrent states": Scenario(_serve, family="qwen3_next"),
    "shrinking batch": Scenario(_shrink),
    "NaN logits": Scenario(_sample_nan),
}
FAMILIES = {scenario.family for scenario in SCENARIOS.values()}


def _run_rank(rank, scenario, checkpoints, directory, answers):
    import torch.distributed as dist

    sys.path.insert(0, directory)
    dist.init_process_group("gloo", f"file://{directory}/store", rank=rank, world_size=scenario.ranks)
    try:
        answers.put({"results": scenario.run(f"{checkpoints}/{scenario.family}")})
    except Exception as error:
        answers.put({"error": f"{type(error).__name__}: {error}"})


def _outcome(name, checkpoints):
    """Return the first answer of a rank, with the fault of this name or in the scenario of this name without one."""
    scenario = SCENARIOS[FAULTS[name].scenario if name in FAULTS else name]
    context = multiprocessing.get_context("fork")
    answers = context.Queue()
    with tempfile.TemporaryDirectory() as directory:
        package = shutil.copytree(PLUGIN, Path(directory, PLUGIN.name))
        if name in FAULTS:
            try:
                plant(FAULTS[name], package)
            except LookupError as error:
                return {"outdated": str(error)}
        ranks = [
            context.Process(target=_run_rank, args=(rank, scenario, checkpoints, directory, answers))
            for rank in range(scenario.ranks)
        ]
        for process in ranks:
            process.start()
        try:
            return answers.get(timeout=_LIMIT_S)
        finally:
            for process in ranks:
                process.kill()
                process.join()


def main():
    replies = os.fdopen(os.dup(1), "w", buffering=1)
    os.dup2(2, 1)  # Libraries print too.
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    import megatron.core.inference.engines
    import megatron.core.models.gpt  # noqa: F401

    assert PLUGIN.name not in sys.modules
    for line in sys.stdin:
        print(json.dumps(_outcome(line.strip(), sys.argv[1])), file=replies)


if __name__ == "__main__":
    main()
