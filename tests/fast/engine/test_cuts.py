"""A response that is cut at any token and continued is the one that the engine gives in one piece."""

from dataclasses import replace

from chat_model import chat_tokenizer, make_chat_model


def _cuts_case(rank, world, checkpoint):
    from megatron_ranks import build_rank, drain

    from megatron_rollout.types import GenerationRequest, SamplingParams

    tokenizer = chat_tokenizer()
    engine = build_rank(checkpoint, tokenizer=tokenizer).engine

    def run(requests):
        for request in requests:
            engine.add(request)
        outputs = drain(engine)
        return [outputs[request.request_id] for request in requests]

    letters = {tokenizer.convert_tokens_to_ids(letter): 50 for letter in "abcdefghijklmnopqrstuvwxyz"}
    plain = GenerationRequest("", (3, 4, 5), SamplingParams(max_new_tokens=10, seed=1, logit_bias=letters))
    ids = run([plain])[0].output_ids
    options = {
        "limit": {},
        "stop string": {"stop": tokenizer.decode(ids[3:6])},
        "stop token": {"stop_token_ids": ids[4]},
        "penalties": {
            "repetition_penalty": 3.0,
            "frequency_penalty": 2.0,
            "stop_token_ids": ids[0],
            "min_new_tokens": 6,
        },
        "grammar": {"regex": "[a-d]{3}[e-h]{4}"},
    }
    found = {}
    for name, changes in options.items():
        request = replace(plain, sampling=replace(plain.sampling, **changes))
        (whole,) = run([request])
        cuts = range(1, len(whole.output_ids) + 1)
        *parts, last = run(
            [replace(request, request_id=str(n), sampling=replace(request.sampling, max_new_tokens=n)) for n in cuts]
        )
        rest = [
            replace(request, request_id=one.request_id, output_ids=one.output_ids, logprobs=one.logprobs)
            for one in parts
        ]
        ends = {(one.output_ids, one.finish_reason) for one in [whole, last, *run(rest)]}
        found[name] = len(ends), whole.finish_reason, {one.finish_reason for one in parts}
    return found


def test_ends_penalties_and_grammars_span_a_cut(one_rank, tmp_path):
    (found,) = one_rank.run(_cuts_case, str(make_chat_model(tmp_path)))
    assert {name: count for name, (count, _, _) in found.items()} == dict.fromkeys(found, 1)
    assert all(reasons == {"length"} for _, _, reasons in found.values())
    assert [found[name][1] for name in ("limit", "stop string", "stop token", "grammar")] == ["length", *["stop"] * 3]
