"""Faults of the CUDA path that CI must notice, each with a test of `tests/simulated_gpu/ci.txt` that does."""

import os
import shutil
from pathlib import Path
from typing import NamedTuple

import on_simulated_gpu

import megatron_rollout


class Fault(NamedTuple):
    """`change` is a file of the plugin, a piece of it and its replacement. `symptom` is a pattern for pytest's output."""

    change: tuple[str, str, str]
    test: str
    symptom: str = "AssertionError|assert "


_TARGET = "        target = tl.maximum(top_p * (tl.sum(inside, 0)"
_AT_TEMPERATURE_1 = """\
        scale = tl.full([], 1.4426950408889634, tl.float32)
        inside = tl.zeros([CHUNK], tl.float32)
        for start in range(0, VOCAB, CHUNK):
            bits = _load(ROW, start + columns, VOCAB)
            inside += tl.where(_order(bits) > edge, tl.exp2((_value(bits) - top) * scale), 0.0)
"""
_GROUPS = "test_devices.py::test_every_kind_of_group_uses_the_own_gpu"
_COMBINED = "test_combinations.py::test_logprobs_are_about_as_accurate_as_those_of_transformers"
_SCORE = """\
        if batch.to_score:
            self._score_prompts(step, self._all_tokens(hidden) if self.model.post_process else hidden)
"""
_SAMPLE = """\
        self._sample(step, hidden)
        step.routing = self._recorded(self.forward.routing, len(batch.tokens), self._routed_layers)
        step.selections = self._recorded(self.forward.selections, len(batch.tokens))
        step.done.record()
"""
CI_FAULTS = {
    "a group without a device": Fault(
        ("distributed/process_groups.py", 'options["device_id"] = device()', "pass"),
        f"{_GROUPS}[nccl2]",
        "but its NCCL group is on cuda:",
    ),
    "a barrier on the rank's index": Fault(
        ("distributed/process_groups.py", 'getattr(nccl, "wrapped_pg", nccl).bound_device_id = device()', "pass"),
        f"{_GROUPS}[nccl-legacy]",
        "but its NCCL group is on cuda:",
    ),
    "a thread that never set its device": Fault(
        ("distributed/cross_world.py", "        enter_thread(where)\n", ""),
        f"{_GROUPS}[nccl-legacy]",
        "but its NCCL group is on cuda:0",
    ),
    "a buffer on cuda:0": Fault(
        (
            "engine/sampler/sampler.py",
            "torch.zeros(0, dtype=dtype, device=device)",
            'torch.zeros(0, dtype=dtype, device="cuda:0")',
        ),
        "test_engine.py::test_graphs_are_captured_once_and_see_new_weights",
        "runs on cuda:0, but uses memory of cuda:5",
    ),
    "top-p without the temperature": Fault(
        ("kernels/top_k_top_p.py", _TARGET, _AT_TEMPERATURE_1 + _TARGET),
        "test_engine_scenarios.py::test_top_k_and_top_p_without_a_sort",
    ),
    "one random number": Fault(
        ("kernels/sampling.py", "tl.store(DRAW + slot, drawn + 1)", "tl.store(DRAW + slot, drawn)"),
        "test_kernels.py::test_the_sampling_kernel_matches_torch",
    ),
    "a merge without rescaling": Fault(
        ("kernels/planned_attention.py", "acc = acc * decay[:, None] + tl.sum(parts", "acc = acc + tl.sum(parts"),
        "test_engine_scenarios.py::test_long_shared_prompts_are_as_accurate_as_the_plain_forward[delta]",
    ),
    "a window one key short": Fault(
        ("kernels/planned_attention.py", "other=0)[:, None] - 1 - WINDOW", "other=0)[:, None] - WINDOW"),
        "test_families.py::test_generation_is_as_close_to_float32_as_the_training_forward[gpt-oss-2-layers]",
    ),
    "graphs without the adapter": Fault(
        ("engine/engine.py", "self._graphs_outdated = self.built\n", "self._graphs_outdated = False\n"),
        "test_lora_gpu.py::test_graphs_use_the_current_adapter[small-cpu]",
    ),
    "the queries' norm for keys": Fault(
        ("kernels/kv_append.py", "_norm_and_rotate(key, dims < D, K_NORM,", "_norm_and_rotate(key, dims < D, Q_NORM,"),
        "test_engine_scenarios.py::test_long_shared_prompts_are_as_accurate_as_the_plain_forward[delta]",
    ),
    "keys at a 32-bit offset": Fault(
        ("kernels/kv_append.py", "place = tl.load(PLACES + token).to(tl.int64)\n", "place = tl.load(PLACES + token)\n"),
        "test_real_shapes.py::test_keys_and_values_are_written_at_the_end_of_a_large_cache",
        "_append accesses byte",
    ),
    "one FP8 scale for all KV heads": Fault(
        ("kernels/kv_append.py", "place % BLOCK * c_place + kv_head * c_head) // D", "place % BLOCK * c_place) // D"),
        f"{_COMBINED}[qwen2_moe]",
    ),
    "a grammar reads tokens before they arrive": Fault(
        ("engine/grammar/constraints.py", "    step.done.synchronize()\n", ""),
        "test_speculation_gpu.py::test_grammars_hold_with_overlapping_steps[options0]",
        "before it has waited",
    ),
    "scores are copied after the step's event": Fault(
        ("engine/runner.py", _SCORE + _SAMPLE, _SAMPLE + _SCORE),
        "test_prompt_scores.py::test_prompt_logprobs_are_about_as_accurate_as_those_of_transformers[qwen3]",
        "before it has waited",
    ),
    "the nuclei's stream is on GPU 0": Fault(
        ("engine/sampler/draws.py", "return torch.cuda.Stream()", "return torch.cuda.Stream(0)"),
        f"{_COMBINED}[qwen2_moe]",
        r"0: '\S+/sampler/draws\.py",  # The line that has touched GPU 0.
    ),
    "padding tokens write to stale places": Fault(
        ("engine/forward.py", "padded(batch.places, size, self._padding_place)", "batch.places"),
        "test_random_features.py::test_requests_do_not_affect_each_other[4-2]",
    ),
}


def with_fault(change, directory):
    """Return the environment of a process on the simulated GPU that imports a changed copy of the plugin."""
    environment = os.environ | on_simulated_gpu.environment() | {"TMPDIR": str(directory)}
    if change:
        file, old, new = change
        copy = shutil.copytree(Path(megatron_rollout.__file__).parent, directory / "planted/megatron_rollout")
        text = (copy / file).read_text()
        assert old in text, f"{file} no longer has {old!r}; update the fault"
        (copy / file).write_text(text.replace(old, new))
        environment["PYTHONPATH"] = os.pathsep.join([str(copy.parent), environment["PYTHONPATH"]])
    return environment
