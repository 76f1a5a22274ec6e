"""Give a server an update that a framework has converted in its own environment: python stored_update.py FOLDER...

Each folder has the checkpoints `old` and `new`, and the buckets of the update in `update.pt`. For each, this prints the
largest difference of a logprob from transformers on `new`, before the update and after it.
"""

import sys

import torch
from megatron_ranks import build_rank, drain
from refit_payloads import _payload
from tiny_models import load_reference, logprobs, random_prompts

from megatron_rollout.distributed import parallel
from megatron_rollout.runtime import device
from megatron_rollout.types import GenerationRequest, SamplingParams


def _difference(rollout, reference):
    for number, prompt in enumerate(random_prompts(3)):
        rollout.engine.add(
            GenerationRequest(str(number), tuple(prompt), SamplingParams(max_new_tokens=12, seed=number))
        )
    return max(
        abs(ours - theirs)
        for one in drain(rollout.engine).values()
        for ours, theirs in zip(one.logprobs, logprobs(reference, one.prompt_ids, one.output_ids), strict=True)
    )


def main(folders):
    device.setup_process(local_rank=0)
    store, _ = parallel.serve_store("127.0.0.1")
    parallel.init_world(store, rank=0, world_size=1)
    for folder in folders:
        rollout, reference = build_rank(f"{folder}/old"), load_reference(f"{folder}/new")
        before = _difference(rollout, reference)
        rollout.do_pause()
        for bucket in torch.load(f"{folder}/update.pt"):
            rollout.do_update_weights_from_tensor([_payload(bucket)], None, 1)
        rollout.do_resume()
        assert rollout.has_weights
        print(before, _difference(rollout, reference))


if __name__ == "__main__":
    main(sys.argv[1:])
