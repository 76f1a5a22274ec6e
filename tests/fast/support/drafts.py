"""Scripted drafts and tiny checkpoints with MTP heads. The CPU and GPU suites share them."""

import copy
import json
import random
from collections import Counter

import torch
from engine_scenarios import gpu_like_engine, live, run_alone, watch_states
from megatron_ranks import build_rank, drain
from safetensors.torch import load_file, save_file
from tiny_models import load_reference, make_model

from megatron_rollout.types import GenerationRequest, SamplingParams

_DEEPSEEK = "{}enorm", "{}hnorm", "{}eh_proj", "{}shared_head.norm"
_QWEN = "mtp.layers.0.", "mtp.pre_fc_norm_embedding", "mtp.pre_fc_norm_hidden", "mtp.fc", "mtp.norm"
#: The layer's prefix, the norms of token and hidden state, the projection and the final norm, as in published checkpoints.
HEADS = {
    "mimo": ("model.mtp_layers.0.", "{}token_layernorm", "{}hidden_layernorm", "{}input_proj", "{}final_layernorm"),
    "glm4_moe": ("model.layers.2.", *_DEEPSEEK),
    "deepseek_v3": ("model.layers.2.", *_DEEPSEEK),
    "glm4_moe_lite": ("model.layers.3.", *_DEEPSEEK),
    "deepseek_v32": ("model.layers.2.", *_DEEPSEEK),
    "qwen3_5_text": _QWEN,
    "qwen3_next": _QWEN,
}


class ModelWithHead:
    """Writes a checkpoint whose MTP layer is the last layer of another random model, and runs both in transformers."""

    def __init__(self, family, directory, head_seed=1, **options):
        base, self._hidden_first = family.replace("mimo", "qwen2"), family == "mimo"
        self.path = make_model(base, directory / "model", **options)
        donor = make_model(base, directory / "donor", seed=head_seed, **options)
        self.reference, self._donor = load_reference(self.path), load_reference(donor).model
        *self._norms, final = copy.deepcopy(self._donor.norm), copy.deepcopy(self._donor.norm), self._donor.norm
        for norm in (*self._norms, final):
            norm.weight.data += 0.2 * torch.randn(64)
        self._projection = 0.1 * torch.randn(64, 128)
        (at, *names), last = HEADS[family], f"model.layers.{len(self._donor.layers) - 1}."
        layer = load_file(donor / "model.safetensors").items()
        self.head = {name.replace(last, at): tensor for name, tensor in layer if name.startswith(last)}
        weights = *(norm.weight for norm in self._norms), self._projection, final.weight
        self.head |= {f"{name.format(at)}.weight": weight.data for name, weight in zip(names, weights, strict=True)}
        self.weights = {name: tensor.clone() for name, tensor in load_file(self.path / "model.safetensors").items()}
        (self.path / "model.safetensors").unlink()  # transformers still maps the old file.
        save_file(self.weights | self.head, self.path / "model.safetensors")
        config = json.loads((self.path / "config.json").read_text())
        (self.path / "config.json").write_text(json.dumps(config | {"model_type": family}))

    @torch.no_grad()
    def greedy_drafts(self, tokens, count):
        tokens = list(tokens)
        hidden = self.reference.model(torch.tensor([tokens[:-1]])).last_hidden_state
        for _ in range(count):
            parts = (
                self._norms[0](self.reference.model.embed_tokens(torch.tensor([tokens[1:]]))),
                self._norms[1](hidden),
            )
            x = torch.cat(parts[::-1] if self._hidden_first else parts, -1) @ self._projection.T
            with self._donor.layers[-2].register_forward_hook(lambda *_, x=x: x):
                out = self._donor(inputs_embeds=x, use_cache=False).last_hidden_state[:, -1:]
            hidden = torch.cat((hidden, out), 1)
            tokens.append(int(self.reference.lm_head(out).argmax()))
        return tokens[-count:]


class Script:
    """Overwrites an engine's drafts, so that each is right with the probability `right`, and varies their number.

    `answers` must hold each request's true output. `proposed` collects the real drafter's (context, drafts).
    """

    def __init__(self, engine, right, vary=True):
        self.answers, self.proposed, self.right = {}, [], right
        self._engine, self._rng = engine, random.Random(0)
        self._propose, engine.runner.drafter.propose = engine.runner.drafter.propose, self.propose
        if vary:
            choose = engine.context.draft_length.choose
            engine.context.draft_length.choose = lambda *load: min(choose(*load), self._rng.randrange(6))

    def propose(self, batch, slots, locations, chain):
        self._propose(batch, slots, locations, chain)
        rows = zip(self._engine.context.running, locations[2, :, 1].tolist(), chain, strict=False)
        for key, length, row in rows:
            answer = self.answers[self._engine.scheduler.samples[key].request.request_id]
            text = answer.prompt_ids + answer.output_ids
            if length < len(text):
                self.proposed.append((text[:length], row[1:].tolist()))
            for index, token in enumerate(text[length : length + batch.width - 1], 1):
                row[index] = token if self._rng.random() < self.right else (token + self._rng.randint(1, 119)) % 120


def speculative_lives(checkpoint, seeds, options, tolerance=2e-5, count=24, **shared):
    """Run the engine's random scenarios with right, wrong and mixed drafts. `shared` also applies to the reference.

    Without any drafts, the chunking of a Gated DeltaNet prefill already changes these logprobs by up to 1.2e-5.
    """
    reference = gpu_like_engine(checkpoint, 16, async_scheduling=False, **shared)
    options = dict(speculative_algorithm="ngram", speculative_adaptive=False) | options
    engine, seen = gpu_like_engine(checkpoint, 7, **options, **shared), Counter()
    for model in (engine.model, reference.model):  # The tiny models' large logits would magnify float32 rounding.
        if model.post_process:
            model.output_layer.weight.data /= 8
    script = Script(engine, 0)
    of_states = watch_states(engine) if engine.architecture.recurrent else Counter()
    for seed in seeds:
        script.right, before = (0.7, 1.0, 0.0)[seed % 3], engine.counters.drafts
        seen += live(engine, reference, seed, count, tolerance, script.answers)
        accepted, proposed = (getattr(engine.counters.drafts, x) - getattr(before, x) for x in ("accepted", "proposed"))
        assert proposed and (accepted > proposed * script.right**3 / 2 if script.right else accepted < proposed / 20)
    return seen + of_states + Counter(preemption=engine.counters.preemptions)


def head_agreement(engine, model, script):
    """Return the share of the engine's greedy drafts that equal those of `model`, with chunked prefill and a prefix hit."""
    text, requests = tuple(random.Random(0).choices(range(120), k=60)), []
    for number, prompt in enumerate((text[:45], text[:37], text[55:])):
        requests.append(GenerationRequest(str(number), prompt, SamplingParams(max_new_tokens=10, temperature=0)))
        script.answers[str(number)] = requests[-1].ended("abort")
        script.answers[str(number)] = run_alone(engine, requests[-1])
    engine.drop_prefix_cache()
    for request in requests:
        engine.add(request)
    script.proposed.clear()
    assert drain(engine)["1"].cached_tokens or engine.architecture.delta
    equal = [drafts == model.greedy_drafts(tokens, len(drafts)) for tokens, drafts in script.proposed]
    assert len(equal) > 6
    return sum(equal) / len(equal)


def check_kernels(checkpoint, exact):
    """Verify drafts across a block boundary, behind a shared prefix and beside a prefill, and resume from the response."""
    options = dict(true_on_policy=True, block_size_tokens=64) if exact else {}
    reference = build_rank(checkpoint, **options).engine
    options |= dict(attention_backend="triton", async_scheduling=True, max_tokens=48, max_requests=3)
    engine = build_rank(checkpoint, speculative_algorithm="ngram", speculative_adaptive=False, **options).engine
    script, text = Script(engine, 0.7, vary=False), tuple(random.Random(0).choices(range(120), k=64))
    for number, prompt in enumerate((text[:3], text[5:14]) if exact else (text[:45], text[:33], text[52:])):
        # A recurrent layer has no snapshot of a block that a response fills in its last step.
        sampling = SamplingParams(max_new_tokens=6 if exact else 12)
        engine.add(request := GenerationRequest(str(number), prompt, sampling))
        script.answers[str(number)] = run_alone(reference, request)
    outputs = drain(engine)
    if not exact:
        engine.add(
            turn := GenerationRequest("turn", text[52:] + outputs["2"].output_ids, SamplingParams(max_new_tokens=1))
        )
        script.answers["turn"], outputs = run_alone(reference, turn), outputs | drain(engine)
        assert (outputs["1"].cached_tokens, outputs["turn"].cached_tokens) == (32, 16)
    assert 0 < engine.counters.drafts.accepted < engine.counters.drafts.proposed
    for name, expected in script.answers.items():
        assert outputs[name].output_ids == expected.output_ids
        torch.testing.assert_close(outputs[name].logprobs, expected.logprobs, atol=0 if exact else 1e-4, rtol=0)
