"""The client of `bench_centering.py`: `python centering_client.py PORT CALLS TOKENS`, with slime on the path.

It makes the calls of slime's `generate` with score centering, and prints the bytes of the arrays that slime has accepted.
"""

import asyncio
import sys
from argparse import Namespace

from slime.utils import http_utils
from slime.utils.score_centering import score_centering_request
from slime.utils.types import Sample

PORT, CALLS, TOKENS = map(int, sys.argv[1:])
ARGS = Namespace(
    use_score_centering=True, score_centering_top_k=128, rollout_temperature=1.0, rollout_top_p=1.0, rollout_num_engines=1,
    sglang_server_concurrency=512, use_distributed_post=False, sglang_speculative_algorithm=None,
)  # fmt: skip


async def generate(number: int) -> int:
    sample, params = Sample(tokens=[300 + number] * 200), {"max_new_tokens": TOKENS, "ignore_eos": True}
    payload = {"input_ids": sample.tokens, **score_centering_request(ARGS, params), "sampling_params": params}
    url = f"http://127.0.0.1:{PORT}/generate"
    meta = (await http_utils.post(url, payload, 1, score_centering_top_k=ARGS.score_centering_top_k))["meta_info"]
    logprobs, tokens, _ = map(list, zip(*meta["output_token_logprobs"], strict=True))
    sample.append_response_tokens(ARGS, tokens=tokens, log_probs=logprobs, trainable=True, meta_info=meta)
    return sample.rollout_topk_token_ids.nbytes + sample.rollout_topk_log_probs.nbytes


async def main() -> None:
    http_utils.init_http_client(ARGS)
    print(sum(await asyncio.gather(*map(generate, range(CALLS)))))


asyncio.run(main())
