"""The cheap stop check ends a response at the same token as decoding all of it at every step would."""

import random

import pytest
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers

from megatron_rollout.engine.sample import Sample
from megatron_rollout.engine.stop_strings import StopStrings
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
