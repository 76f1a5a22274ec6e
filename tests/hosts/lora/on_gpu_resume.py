"""Resume a LoRA run whose optimizer is offloaded to the CPU, and compare its adapter with that of the run without a stop.

    MILES_PYTHON tests/hosts/lora/on_gpu_resume.py DIRECTORY

MILES_PYTHON has Miles v0.2.1, megatron-bridge and Transformer Engine, as Miles' image does. Megatron cannot offload an
optimizer without a GPU, so in the environment of `make_env.sh` this is a rehearsal without the offload.
"""

import json
import os
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1] / "support"))

from environment import use_testbed, use_transformer_engine  # noqa: E402

use_testbed()
if Path(sys.prefix, "transformer-engine").is_dir():
    use_transformer_engine()

from tests.chaos.testbed.no_gpu import on_gpu  # noqa: E402

from lora_runs import Run, make_model  # noqa: E402  # isort: skip

#: These are the options of Miles' scripts for gpt-oss and Kimi.
OFFLOAD = "--optimizer-cpu-offload --overlap-cpu-optimizer-d2h-h2d --use-precision-aware-optimizer"


def main(directory):
    os.environ["CUDA_DEVICE_MAX_CONNECTIONS"] = "1"
    job = make_model(directory / "job", dtype="bfloat16", rollouts=3)
    more = f"""--num-trainer-cells 1 --num-rollout 3 --load-debug-rollout-data {job}/{{rollout_id}}.pt
        --disable-rollout-global-dataset {f"{OFFLOAD} --distributed-backend nccl" * on_gpu()}"""
    whole = Run(job, directory / "whole").train(more, servers=0)
    resumed = Run(job, directory / "resumed").train(f"{more} --load {whole.directory}/saved --ckpt-step 1", servers=0)
    assert [event["rollout_id"] for event in resumed.events("accepted")] == [2]
    differing = [name for name, matrix in resumed.adapter(2).items() if not matrix.equal(whole.adapter(2)[name])]
    print(json.dumps({"offloaded": on_gpu(), "differing_matrices": len(differing)}))
    return int(bool(differing))


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]).resolve()))
