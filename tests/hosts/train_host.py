"""The host's own training script as users start it, without GPUs.

python train_host.py DIRECTORY CHECKOUT --num-rollout N [further options of the host]    with this folder on PYTHONPATH

One rank trains the samples of the job in DIRECTORY, which is made if there is none. With --num-trainer-cells, cells do, and
with --rollout-python, of an environment that has the project, rollout cells generate behind a real router. With --servers
they are servers of their own, to which slime speaks through its own `SGLangEngine`. With --colocate they share the GPUs of
the trainer.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import httpx
import on_ray
from job import make_job, options
from no_gpu import HOST

from megatron_rollout.distributed.ports import bind_socket

WORDS = ["abc", "hello", "good day", "what", "where", "tree house", "lake", "mountain"]
ROLLOUT_CELLS = 2


def main() -> None:
    parser = argparse.ArgumentParser(usage=__doc__, allow_abbrev=False)
    parser.add_argument("directory", type=Path)
    parser.add_argument("checkout", type=Path)
    parser.add_argument("--num-rollout", type=int, required=True)
    parser.add_argument("--num-trainer-cells", type=int, default=0)
    parser.add_argument("--trainer-cell-size", type=int, default=1)
    parser.add_argument("--rollout-python")
    parser.add_argument("--servers", action="store_true")
    parser.add_argument("--script", default="train.py", help="the host's, in its checkout")
    args, more = parser.parse_known_args()
    job, gpus = args.directory.resolve(), max(1, args.num_trainer_cells) * args.trainer_cell_size
    if not job.exists():
        make_job(job, rollouts=args.num_rollout)
    more += ["--num-rollout", str(args.num_rollout)]
    if args.num_trainer_cells:
        more += ["--num-trainer-cells", str(args.num_trainer_cells)]
    script = str(args.checkout / args.script)
    if args.rollout_python is None:
        on_ray.main(str(gpus), f"trainer_hooks.{HOST}", script, *options(job, *more, gpus=gpus))
        return
    with contextlib.ExitStack() as stack:
        if HOST == "slime":  # gives its own less time to start than it needs on a busy machine
            port = stack.enter_context(router(args.rollout_python))
            more += ["--sglang-router-ip", "127.0.0.1", "--sglang-router-port", str(port)]
        if args.servers:
            urls = stack.enter_context(servers(args.rollout_python, job / "hf"))
            more += ["--rollout-external-engine-addrs", *urls]
        else:
            more += ["--rollout-backend", "megatron", "--rollout-python", args.rollout_python]
        generate, total = (gpus, gpus) if "--colocate" in more else (ROLLOUT_CELLS, gpus + ROLLOUT_CELLS)
        live = [*live_options(job, generate), "--num-gpus-per-node", str(total)]
        given = options(job, *live, *more, gpus=gpus, generates=True)
        on_ray.main(str(total), f"trainer_hooks.{HOST}", script, *given)


def live_options(job: Path, gpus: int = ROLLOUT_CELLS) -> list[str]:
    prompts = job / "prompts.jsonl"
    prompts.write_text("".join(json.dumps({"prompt": word, "answer": word[::-1]}) + "\n" for word in WORDS))
    return f"""
        --rollout-kv-cache-gb 0.01 --rollout-max-requests 16
        --prompt-data {prompts} --input-key prompt --label-key answer --rm-type random
        --rollout-max-response-len 24 --rollout-temperature 1.0
        --rollout-num-gpus {gpus} --rollout-num-gpus-per-engine 1 --update-weight-buffer-size 20000
    """.split()


@contextlib.contextmanager
def router(python: str) -> Iterator[int]:
    """The port of a real sglang-router."""
    with bind_socket("127.0.0.1") as one, bind_socket("127.0.0.1") as other:
        port, metrics = one.getsockname()[1], other.getsockname()[1]
    options = f"""--host 127.0.0.1 --port {port} --prometheus-port {metrics} --log-level warn --policy round_robin
        --health-check-interval-secs 1 --worker-startup-check-interval 1
        --health-failure-threshold 2 --health-success-threshold 1"""
    process = subprocess.Popen([python, "-m", "sglang_router", "launch", *options.split()], env=outside())
    try:
        while process.poll() is None:
            with contextlib.suppress(httpx.TransportError):
                httpx.get(f"http://127.0.0.1:{port}/workers", timeout=5)
                break
            time.sleep(0.5)
        else:
            raise RuntimeError(f"the router ended with status {process.returncode}")
        yield port
    finally:
        process.kill()
        process.wait()


@contextlib.contextmanager
def servers(python: str, checkpoint: Path) -> Iterator[list[str]]:
    """URLs of rollout cells that run already."""
    options = f"--hf-checkpoint {checkpoint} --rollout-kv-cache-gb 0.01 --rollout-max-requests 16"
    command = [python, "-m", "megatron_rollout.serve", *options.split()]
    processes = [
        subprocess.Popen(command, env=outside(), stdout=subprocess.PIPE, text=True) for _ in range(ROLLOUT_CELLS)
    ]
    try:
        yield [process.stdout.readline().strip() for process in processes if process.stdout]
    finally:
        for process in processes:
            process.kill()
            process.wait()


def outside() -> dict[str, str]:
    """The variables of a program that runs in the environment of the rollout cells."""
    return {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}


if __name__ == "__main__":
    main()
