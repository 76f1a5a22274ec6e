"""Requests with images through chunked prefill, preemption, abort and sleep. The CPU and GPU suites share this."""

from dataclasses import replace

from megatron_ranks import drain
from tiny_vlms import END, PAD, START, Reference, picture

from megatron_rollout.model.vision.processor import ImageProcessor
from megatron_rollout.types import GenerationRequest, SamplingParams


def disturbed_rollout(rank):
    """Run the scenario on a `RolloutRank`, and return the largest logprob difference from transformers."""
    engine, processor = rank.engine, ImageProcessor(rank.spec.hf_checkpoint)
    first, twin, tall = picture(64, 48), picture(64, 48, seed=1), picture(17, 50)
    sources = dict(a=[first], group=[first], twin=[twin], text=[], two=[tall, first], scored=[first, tall])
    requests = {}
    for seed, (name, uris) in enumerate(sources.items()):
        ids, images = processor([5, PAD, 6, *[START, PAD, END, *range(20)] * len(uris)], uris, 256)
        sampling = SamplingParams(max_new_tokens=24, ignore_eos=True, seed=seed, prompt_logprobs=name == "scored")
        requests[name] = GenerationRequest(name, tuple(ids), sampling, images=images)
        engine.check(requests[name])
        engine.add(requests[name])
        for _ in range(3):
            engine.step()
    assert rank.vision.encoded == 3 or not rank.model.pre_process
    (partial,) = engine.abort(["a"])
    assert partial.output_ids
    engine.add(replace(requests["a"], output_ids=partial.output_ids, logprobs=partial.logprobs))
    engine.retract()
    engine.step()
    rank.do_release_memory()
    rank.do_resume_memory()
    outputs = drain(engine)
    assert outputs["group"].cached_tokens == 64 and outputs["twin"].cached_tokens == 0
    reference, scored = Reference(rank.spec.hf_checkpoint), outputs["scored"]
    assert [len(outputs[name].logprobs) for name in sources] == [24] * len(sources)
    return max(
        reference.difference(scored.prompt_ids, sources["scored"], scored.prompt_logprobs[1:]),
        *(reference.difference(o.prompt_ids + o.output_ids, sources[name], o.logprobs) for name, o in outputs.items()),
    )
