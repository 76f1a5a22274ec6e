"""The cheap stop check ends a response at the same token as decoding all of it at every step would."""

import random
from bisect import bisect_left
from itertools import accumulate

import pytest
from frontend_support import byte_level_tokenizer
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers

from megatron_rollout.engine.sample import Sample
from megatron_rollout.engine.stop_strings import StopStrings
from megatron_rollout.http.protocol import SamplingFields
from megatron_rollout.http.tokenization import TextStream, TokenText, response_text
from megatron_rollout.types import GenerationRequest, SamplingParams

WORDS = ["</answer>", "the", "answer", " ", " ", "\n", "is", "42.", "größer", "答案", "🙂"]


@pytest.mark.parametrize("kind", ["ByteLevel", "Metaspace"])
def test_a_stop_string_is_found_at_the_token_that_completes_it(kind):
    rng, tokenizer = random.Random(0), Tokenizer(models.BPE())
    tokenizer.pre_tokenizer, tokenizer.decoder = getattr(pre_tokenizers, kind)(), getattr(decoders, kind)()
    tokenizer.train_from_iterator(["".join(rng.choices(WORDS, k=500))], trainers.BpeTrainer(vocab_size=45))
    stops = StopStrings(tokenizer)
    for _ in range(200):
        ids = tokenizer.encode("".join(rng.choices(WORDS, k=20))).ids
        text = tokenizer.decode(ids)
        stop = text[rng.randrange(len(text)) :][: rng.randint(1, 9)]
        sample = Sample(GenerationRequest("", (0,), SamplingParams(stop=(stop, "\ud83d"))), len(ids), (), streams=False)
        for token in ids:
            sample.append(token, 0.0, 0)
            present = stop in tokenizer.decode(sample.output_ids)
            assert stops.match(sample) == (stop if present else None)
            if present:
                break


def test_a_stop_string_counts_only_if_it_is_completed_from_min_new_tokens_on():
    rng, tokenizer = random.Random(0), byte_level_tokenizer()
    stops, tokens = StopStrings(tokenizer), TokenText(tokenizer)
    for _ in range(300):
        ids = tokenizer.encode("".join(rng.choices(WORDS[1:], k=12)))
        stop, least = rng.choice([*WORDS, "the the", "e "]), rng.randrange(1, len(ids))
        params = SamplingParams(stop=stop, min_new_tokens=least)
        sample = Sample(GenerationRequest("", (0,), params), len(ids), (), streams=False)
        for token in ids:
            sample.append(token, 0.0, 0)
            if matched := stops.match(sample):
                break
        ends = list(accumulate((len(tokens.utf8(token)) for token in ids), initial=0))
        data = b"".join(map(tokens.utf8, ids))
        start = data.find(stop.encode(), max(ends[least - 1] - len(stop.encode()) + 1, 0))
        if start < 0:
            assert matched is None
        else:
            assert sample.generated == bisect_left(ends, start + len(stop.encode())) >= least
        shown = SamplingFields(stop=[stop], min_new_tokens=least)
        stream, output = TextStream(tokens, shown), sample.output_ids
        cut = rng.randrange(len(output))
        streamed = stream.push(output[:cut]) + stream.push(output[cut:]) + stream.finish(matched)
        assert (
            streamed == response_text(tokens, output, matched, shown) == (data if start < 0 else data[:start]).decode()
        )
