"""Images over HTTP, on a real engine with TP 2, before and after weight updates."""

import base64
import contextlib
import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest
from megatron_ranks import build_rank, end, start_loop
from tiny_vlms import END, PAD, START, TAG, Reference, make_vlm, picture
from transformers import AutoTokenizer

from megatron_rollout.distributed.ports import bind_socket
from megatron_rollout.http.app import build_app, serve
from megatron_rollout.http.leader import LeaderClient

WIDE, TWIN, TALL = picture(64, 48), picture(64, 48, seed=1), picture(30, 50, kind="JPEG")
OPTIONS = dict(
    return_logprob=True, return_prompt_token_ids=True, sampling_params=dict(max_new_tokens=8, sampling_seed=1)
)


def _difference(reference, reply, uris):
    logprobs = [entry[0] for entry in reply["meta_info"]["output_token_logprobs"]]
    return reference.difference(reply["prompt_token_ids"] + reply["output_ids"], uris, logprobs)


def _generate_calls(http, reference):
    def post(body):
        return http.post("/generate", json=OPTIONS | body)

    good = [dict(text=f"a{TAG}b", image_data=[uri]) for uri in (WIDE, WIDE, TWIN)]
    good += [dict(text="only text"), dict(text=f"{TAG}{TAG}?", image_data=[TALL, WIDE])]
    bad = {
        "image 0: image file is truncated": dict(text=TAG, image_data=WIDE[:-4000]),
        "48 tokens, but the prompt has 47": dict(input_ids=[PAD] * 47, image_data=WIDE),
        "URLs and paths are not read": dict(text=TAG, image_data=f"{http.base_url}/health"),
        "placeholders for 1 images, but the request has 0": dict(text=TAG),
        "1 values for 2 prompts": dict(text=[TAG, TAG], image_data=[WIDE]),
    }
    with ThreadPoolExecutor(9) as threads:
        replies, errors = threads.map(post, good), threads.map(post, bad.values())
    for message, error in zip(bad, errors, strict=True):
        assert error.status_code == 400 and message in error.json()["message"], error.text
    replies = [reply.json() for reply in replies]
    for body, reply in zip(good, replies, strict=True):
        yield _difference(reference, reply, body.get("image_data"))

    history = replies[0]["prompt_token_ids"] + replies[0]["output_ids"]
    turn = post(dict(input_ids=[*history, START, PAD, END, 9], image_data=[WIDE, TALL])).json()
    assert turn["meta_info"]["cached_tokens"] == 48
    yield _difference(reference, turn, [WIDE, TALL])
    only_pads = dict(max_new_tokens=2, logit_bias={PAD: 100})
    begun = post(dict(input_ids=[START, PAD, END, START], image_data=WIDE, sampling_params=only_pads)).json()
    assert begun["output_ids"] == [PAD, PAD]  # They look like the beginning of a second image.
    yield _difference(reference, begun, [WIDE])
    batch = post(dict(text=["text", TAG], image_data=[None, {"url": TWIN}])).json()
    yield from (_difference(reference, reply, uris) for reply, uris in zip(batch, ([], [TWIN]), strict=True))


def _pixel_limits(http, reference):
    def image_tokens(inner=(), outer=(), **fields):
        part = {"type": "image_url", "image_url": {"url": WIDE, **dict(inner)}, **dict(outer)}
        body = {"messages": [{"role": "user", "content": [part]}], "max_tokens": 0} | fields
        reply = http.post("/v1/chat/completions", json=body).json()
        return reply["choices"][0]["prompt_token_ids"].count(PAD) if "choices" in reply else reply["message"]

    small = {"max_pixels": 256}
    assert image_tokens() == 48
    assert image_tokens(small) == image_tokens(outer=small) == image_tokens(mm_processor_kwargs=small) == 2
    assert image_tokens({"min_pixels": 96 * 72}) == 108
    assert image_tokens(mm_processor_kwargs={"fps": 2}).startswith("mm_processor_kwargs: may hold only")
    assert "resized_height is not supported" in image_tokens({"resized_height": 8})
    body = dict(text=TAG, image_data=WIDE, mm_processor_kwargs=small)
    reply = http.post("/generate", json=OPTIONS | body).json()
    reference.processor.size["longest_edge"] = 256
    return _difference(reference, reply, [WIDE])


def _documented_example(url, directory):
    page = (Path(__file__).parents[3] / "docs/reference/http_api.md").read_text()
    with contextlib.chdir(directory):
        Path("figure.png").write_bytes(base64.b64decode(WIDE.partition(",")[2]))
        exec(re.search("```python(.*?)```", page, re.S)[1].replace("http://127.0.0.1:30000", url), names := {})
    choice = names["reply"].choices[0]
    ids = choice.prompt_token_ids + choice.generation_token_ids
    return Reference(directory).difference(ids, [WIDE], choice.generation_log_probs)


def _serve(rank, world, checkpoint, trained):
    tokenizer = AutoTokenizer.from_pretrained(checkpoint)
    rollout = build_rank(checkpoint, tp=world, tokenizer=tokenizer, max_sequence_length=256)
    loop = start_loop(rollout)
    if rank:
        return loop.join(240)
    server = serve(build_app(LeaderClient(loop)), bind_socket("127.0.0.1"))
    try:
        with httpx.Client(base_url=server.url, trust_env=False, timeout=120) as http:
            found = [*_generate_calls(http, Reference(checkpoint)), _documented_example(server.url, checkpoint)]
            assert rollout.vision.encoded == 3
            found.append(_pixel_limits(http, Reference(checkpoint)))
            http.post("/update_weights_from_disk", json={"model_path": trained}).raise_for_status()
            return max(*found, *_generate_calls(http, Reference(trained)))
    finally:
        server.stop()
        end(loop)


@pytest.mark.e2e
def test_served_logprobs_match_transformers(two_ranks, tmp_path):
    checkpoints = (make_vlm("qwen3_5_moe", tmp_path / str(seed), seed=seed) for seed in range(2))
    difference, _ = two_ranks.run(_serve, *checkpoints)
    print(f"largest logprob difference: {difference:.1e}")
    assert difference < 1e-4
