"""Compares a server's logprobs with those of the plain forward pass, in each of the engine's ways to generate.

The reference is the forward pass of training, which the server runs on the weights that it holds. So it needs no second
copy of them, and works in every parallel layout.

The tolerance is measured on the same tokens. The norms' weights are moved by as much as rounding would move them, and the
tokens are scored again. Every later rounding then falls differently, as it does in other kernels, and so does every close
choice of an expert or a key.
"""

from __future__ import annotations

import functools
import json
import random
import re
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import numpy as np
import torch

from megatron_rollout.model.architecture import Architecture
from megatron_rollout.model.checkpoint import HFReader
from megatron_rollout.model.weights import hf_shapes
from megatron_rollout.types import RolloutSpec
from trainer_hooks.doctor import draws, outputs
from trainer_hooks.doctor.server import NotChecked, Response, Server

#: The engine may differ from the reference by this multiple of the rounding error, both on average and at most.
_FACTOR = 3
#: This many of the largest differences are ignored, because one changed expert choice can dwarf all other errors.
_OUTLIERS = 3
#: With this many accepted draft tokens, errors after them outnumber the outliers that `judge` ignores.
_ENOUGH_DRAFTS = 8 * _OUTLIERS
#: The rounding error is measured up to this many times before a check fails, because one measurement may contain none
#: of the rare changes of an expert choice.
_ROUNDINGS = 8
#: Above this mean tolerance, wrong tokens could pass.
_MOST_TOLERANCE = 1.0
#: The most responses of one check that are scored.
_SCORED = 24
#: An engine that has turned speculative decoding off as too slow tries it again within this many steps.
_DRAFTING_STEPS = 5000

#: Whether a check has passed, and its figures.
Outcome = tuple[bool, str]


def judge(engine: Sequence[float], reference: Sequence[float], round_again: Callable[[], Sequence[float]]) -> Outcome:
    """Check whether the `engine`'s logprobs match the `reference` within a tolerance that is measured from rounding noise.

    Each call of `round_again` returns the reference logprobs with fresh rounding errors. Returns whether the check
    passed, and a text with the figures. Raises NotChecked if the noise is too large for a meaningful check.
    """
    differences = np.sort(np.abs(np.subtract(engine, reference)))[:-_OUTLIERS]
    rounded = []
    for _ in range(_ROUNDINGS if differences.mean() < _MOST_TOLERANCE else 1):
        rounded.append(round_again())
        tolerances = _FACTOR * np.abs(np.subtract(rounded, reference))
        if passed := bool(differences.mean() <= tolerances.mean() and differences.max() <= tolerances.max()):
            break
    if not tolerances.any():
        return False, "a weight update has changed no logprob"
    if passed and tolerances.mean() > _MOST_TOLERANCE:
        effect = tolerances.mean() / _FACTOR
        raise NotChecked(
            f"rounding alone changes this model's logprobs by {effect:.2f} on average, which could hide a bug"
        )
    mean = f"{differences.mean():.4f} on average (tolerance {tolerances.mean():.4f})"
    return passed, f"logprobs differ by {mean} and {differences.max():.3f} at most (tolerance {tolerances.max():.3f})"


class Comparison:
    """The correctness checks of `doctor --gpu` for one running server. With `lora`, one check loads a LoRA adapter.

    Attributes:
        checks: The check functions by name, in the order in which they must run.
        precision: The coarsest type that the engine rounds to.
        tokens_per_s: The speed of each batch size that has run.
    """

    def __init__(self, server: Server, spec: RolloutSpec, architecture: Architecture, *, lora: bool = False) -> None:
        self._server = server
        self._spec = spec
        self._architecture = architecture
        self._random = random.Random(0)
        self._generator = torch.Generator().manual_seed(0)
        reader = HFReader(spec.hf_checkpoint)
        names = [name for name in hf_shapes(architecture) if name.endswith("norm.weight")]
        self._norms = {name: reader.whole(name).to(torch.bfloat16, copy=True) for name in names}
        self._image_token = json.loads(Path(spec.hf_checkpoint, "config.json").read_text()).get("image_token_id")
        engine = spec.engine
        cache = server.call("/server_info")["max_total_num_tokens"] // spec.attention_dp - engine.lookahead
        self._longest = min(engine.max_sequence_length, cache, 16384)
        self._tokens = min(128, max(1, self._longest // 12))
        fp8 = architecture.fp8 or engine.kv_cache_dtype == "fp8_e4m3"
        self.precision = torch.float8_e4m3fn if fp8 else torch.bfloat16
        self.tokens_per_s: dict[int, float] = {}
        most = min(1024, engine.max_requests * spec.attention_dp)
        sizes = sorted({min(size, most) for size in (1, 5, 37, most)})  # The odd ones leave padding in their graphs.
        has_tokenizer = spec.tokenizer_path or Path(spec.hf_checkpoint, "tokenizer_config.json").exists()
        self.checks: dict[str, Callable[[], Outcome]] = {
            **({"drafts": self._drafts} if engine.draft_tokens else {}),
            **{f"batch of {size}": functools.partial(self._decode, size) for size in sizes},
            "draws": self._draws,
            "prompt logprobs": self._prompt_logprobs,
            "top logprobs": self._top_logprobs,
            "nuclei": self._nuclei,
            **({"routed experts": self._routed_experts} if engine.return_routed_experts else {}),
            **({"grammar": self._grammar} if has_tokenizer else {}),
            "long context": functools.partial(self._long_context, min(most, 37)),
            "chunked prefill": self._chunked_prefill,
            **({"prefix hit": self._prefix_hit} if engine.prefix_caching else {}),
            "preemption": functools.partial(self._interrupted, "retract", lambda: None),
            "weight update": self._weight_update,
            "sleep": functools.partial(self._interrupted, "in_place", self._sleep),
            **({"adapter": self._adapter} if lora else {}),
            "GPUs": self._gpus,
        }

    def _prompts(self, count: int, longest: int = 0) -> list[list[int]]:
        """Return `count` random prompts.

        Every second one ends with its first tokens, so that a trained model attends to them.
        """
        longest = longest or 7 * self._tokens
        vocab = self._architecture.vocab_size
        prompts = []
        for number in range(count):
            length = self._random.randint(1 + longest * 3 // 4, longest)
            ids = self._random.choices(range(vocab // 8, vocab // 2), k=length)  # Special tokens are at both ends.
            repeated = min(16, length // 4) * (number % 2)
            prompts.append(ids[: length - repeated] + ids[:repeated])
        return prompts

    def _moved(self, norms: Mapping[str, torch.Tensor], share: float) -> dict[str, torch.Tensor]:
        """Return the norm weights `norms`, with each gain perturbed at random by up to the fraction `share`."""
        offset = self._architecture.centered_norms
        noise = (torch.empty(norm.shape).uniform_(-share, share, generator=self._generator) for norm in norms.values())
        return {name: (w + (w.float() + offset) * next(noise)).bfloat16() for name, w in norms.items()}

    def _compare(
        self,
        responses: list[Response],
        norms: Mapping[str, torch.Tensor] | None = None,
        adapt: Callable[[], None] = lambda: None,
    ) -> Outcome:
        """Check the logprobs of `responses` against the reference forward pass, and then restore the server's weights.

        `norms` are the norm weights with which the responses were generated, by default the checkpoint's. `adapt` loads
        the LoRA adapter that they used, if any.
        """
        scored = []
        for response in self._random.sample(responses[:-1], min(_SCORED, len(responses)) - 1) + responses[-1:]:
            end = [*response.ids, self._image_token].index(self._image_token)  # In a prompt, it would need an image.
            if end:
                scored.append(response._replace(ids=response.ids[:end], logprobs=response.logprobs[:end]))
        used = norms or self._norms

        def score(share: float = torch.finfo(self.precision).eps / 2) -> list[float]:
            self._server.update(self._moved(used, share))
            adapt()  # An update unloads the adapter.
            return self._server.score(scored)

        try:
            return judge([logprob for response in scored for logprob in response.logprobs], score(0.0), score)
        finally:
            self._server.update(self._norms)

    def _decode(self, size: int) -> Outcome:
        responses: list[Response] = []
        while len(responses) < 4:
            prompts = self._prompts(size, self._tokens)
            began = time.monotonic()
            responses += self._server.generate(prompts, self._tokens)
            self.tokens_per_s[size] = size * self._tokens / (time.monotonic() - began)
        return self._compare(responses)

    def _drafts(self) -> Outcome:
        """Check speculative decoding.

        The same samples are repeated, so that n-grams predict them, until enough draft tokens have been accepted.
        """
        prompts, drafted = self._prompts(4), list[Response]()
        for _ in range(_DRAFTING_STEPS // self._tokens):
            drafted += [response for response in self._server.generate(prompts, self._tokens) if response.accepted]
            if (accepted := sum(response.accepted for response in drafted)) >= _ENOUGH_DRAFTS:
                break
        if accepted <= _OUTLIERS:
            raise NotChecked("too few draft tokens were accepted")
        return self._compare(drafted)

    def _draws(self) -> Outcome:
        settings, gumbel = 2 * draws.SETTINGS, self._spec.engine.sampling_noise == "gumbel"
        prompts = self._prompts(len(settings), self._tokens)
        responses = self._server.generate(prompts, self._tokens, settings=settings, top_logprobs_num=draws.REPORTED)
        expected_ids = [
            draws.redraw(response, settings[seed], seed, gumbel=gumbel) for seed, response in enumerate(responses)
        ]
        wrong = np.not_equal(expected_ids, [response.ids for response in responses])
        text = f"{wrong.sum()} of {wrong.size} tokens differ from those that the CPU samples with the same seeds"
        return bool(wrong.mean() <= draws.TOLERANCE), text

    def _prompt_logprobs(self) -> Outcome:
        prompts = self._prompts(4)
        own_tokens = [[[token] for token in prompt] for prompt in prompts]
        responses = self._server.generate(
            prompts, 0, logprob_start_len=0, top_logprobs_num=2, token_ids_logprob_positions=own_tokens
        )
        scored = []
        for response in responses:
            if not outputs.prompt_tables_agree(response.meta):
                return False, "the top logprobs or the chosen logprobs of a prompt contradict those of its tokens"
            logprobs = [entry[0] for entry in response.meta["input_token_logprobs"][1:]]
            scored.append(response._replace(prompt=response.prompt[:1], ids=response.prompt[1:], logprobs=logprobs))
        return self._compare(scored)

    def _top_logprobs(self) -> Outcome:
        """Check the reported top logprobs.

        With top-k, each sampled token is among them, so the reference can check its entry.
        """
        prompts, settings = self._prompts(4, self._tokens), [dict(top_k=4)]
        responses = self._server.generate(prompts, self._tokens, settings=settings, top_logprobs_num=draws.REPORTED)
        listed = [outputs.logprobs_among_tops(response) for response in responses]
        if any(len(logprobs) < self._tokens for logprobs in listed):
            return False, "top logprobs are out of order, or lack a token that top-k has kept"
        return self._compare(
            [response._replace(logprobs=top_values) for response, top_values in zip(responses, listed, strict=True)]
        )

    def _nuclei(self) -> Outcome:
        responses = self._server.generate(
            self._prompts(len(draws.SETTINGS), self._tokens),
            self._tokens,
            settings=draws.SETTINGS,
            top_logprobs_num=draws.REPORTED,
            return_sampling_mask=True,
            sampling_logprobs_mode="support",
        )
        wrong = np.array([outputs.wrong_nuclei(*pair) for pair in zip(responses, draws.SETTINGS, strict=True)])
        text = f"{wrong.sum()} of {wrong.size} sampling masks differ from top-k and top-p applied to the top logprobs"
        return bool(wrong.mean() <= draws.TOLERANCE), text

    def _routed_experts(self) -> Outcome:
        """Check that the routed experts recorded during decoding agree with those from a prefill of the same tokens."""
        settings = [{} if self._image_token is None else dict(logit_bias={self._image_token: -100})]
        prompts = self._prompts(4, self._tokens)
        decoded = self._server.generate(prompts, self._tokens, settings=settings, return_routed_experts=True)
        texts = [response.prompt + response.ids for response in decoded]
        prefilled = self._server.generate(texts, 0, logprob_start_len=0, return_routed_experts=True)  # No prefix hit.
        return outputs.judge_experts(decoded, prefilled, self._architecture)

    def _grammar(self) -> Outcome:
        """Check constrained decoding, with a regex whose allowed tokens alternate, so that a mask one step late fails."""
        pairs = max(1, self._tokens // 2)
        pattern = f"([a-f][0-9]){{{pairs}}}"
        settings = [dict(regex=pattern, ignore_eos=False)]
        responses = self._server.generate(self._prompts(4, self._tokens), 2 * pairs + 1, settings=settings)
        for response in responses:
            if not re.fullmatch(pattern, response.text):
                return False, f"the response {response.text!r} does not match {pattern}"
        return self._compare(responses)

    def _long_context(self, batch: int) -> Outcome:
        """Check a long request both alone and in a batch, because attention splits its context differently in each case."""
        long = self._prompts(1, self._longest - self._tokens)
        batches = long, long + self._prompts(batch - 1, 4)  # Short ones leave more workers to the long one.
        return self._compare([self._server.generate(prompts, self._tokens)[0] for prompts in batches])

    def _chunked_prefill(self) -> Outcome:
        chunk = self._spec.engine.max_tokens or 0
        length = min(chunk * 3 // 2, self._longest - self._tokens)
        # Short prompts are cut where a step is full.
        count = max(4, min(1024, 2 * self._spec.attention_dp * chunk // length))
        return self._compare(self._server.generate(self._prompts(count, length), self._tokens))

    def _prefix_hit(self) -> Outcome:
        (first,) = self._server.generate(self._prompts(1), self._tokens)
        prompts = [first.prompt + rest for rest in self._prompts(8, self._tokens)]
        responses = self._server.generate(prompts, self._tokens)
        if not any(response.cached for response in responses):
            raise NotChecked("no request hit the prefix cache")
        return self._compare(responses)

    def _weight_update(self) -> Outcome:
        """Check that nothing computed with the old weights, such as a cached prefix, is used after a weight update."""
        prompts = self._prompts(8)
        self._server.generate(prompts, 1)
        changed = self._moved(self._norms, 0.25)
        self._server.update(changed)
        return self._compare(self._server.generate(prompts, self._tokens), changed)

    def _adapter(self) -> Outcome:
        """Check a random LoRA adapter that changes each projection outside the experts by about a quarter."""
        matrices = {}
        for name, shape in hf_shapes(self._architecture).items():
            if name.endswith("_proj.weight") and "experts" not in name:
                for which, size, sum_of in (("A", (8, shape[1]), shape[1]), ("B", (shape[0], 8), 8)):
                    values = torch.randn(size, generator=self._generator) / (4 * sum_of) ** 0.5
                    matrices[f"{name.removesuffix('weight')}lora_{which}.weight"] = values.bfloat16()
        fields = dict(lora_name="doctor", config_dict=dict(r=8, lora_alpha=8))
        load = functools.partial(self._server.update, matrices, "/load_lora_adapter_from_tensors", **fields)
        load()
        return self._compare(self._server.generate(self._prompts(8), self._tokens, lora_path="doctor"), adapt=load)

    def _gpus(self) -> Outcome:
        """Check that each rank has a CUDA context only on its own GPU.

        A context on another GPU takes memory there, and shows that some work ran on the wrong device.
        """
        ranks = self._server.call("/gpu_contexts", {})["ranks"]
        passed = all(used == [gpu] for gpu, used in ranks) and len({gpu for gpu, _ in ranks}) == len(ranks)
        descriptions = (f"rank {rank} is on GPU {gpu} and has used {used}" for rank, (gpu, used) in enumerate(ranks))
        return passed, "; ".join(descriptions)

    def _interrupted(self, mode: str, action: Callable[[], None]) -> Outcome:
        """Pause running requests with the pause mode `mode`, call `action`, resume them, and check their logprobs."""
        unfinished = []

        def interrupt() -> None:
            self._server.call("/pause_generation", dict(mode=mode))
            unfinished.append(self._server.call("/get_load")[0]["num_reqs"])
            action()
            self._server.call("/continue_generation", {})

        responses = self._server.generate(self._prompts(8), 2 * self._tokens, interrupt)
        if not any(unfinished):
            raise NotChecked("all test requests had finished before generation was paused")
        return self._compare(responses)

    def _sleep(self) -> None:
        self._server.call("/release_memory_occupation", {})
        self._server.call("/resume_memory_occupation", dict(tags=["weights"]))
        self._server.call("/weights_checker", dict(action="reset_tensors"))  # The update has to write every weight.
        self._server.call("/update_weights_from_disk", dict(model_path=self._spec.hf_checkpoint))
        self._server.call("/resume_memory_occupation", dict(tags=["kv_cache", "cuda_graph"]))
