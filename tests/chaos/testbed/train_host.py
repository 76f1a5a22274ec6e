"""Run the framework's own training script without GPUs. The directory `site` must be on PYTHONPATH.

python -m tests.chaos.testbed.train_host DIRECTORY CHECKOUT --num-rollout N [framework options]

By default, one rank trains the synthetic job in DIRECTORY, which is created if needed. --num-trainer-cells trains in
cells. --rollout-python generates with Megatron rollout servers behind the framework's own router, and --servers
starts them externally.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from megatron_rollout.runtime.driver_exit import exit_if_driver
from tests.chaos.testbed import on_ray
from tests.chaos.testbed.job import make_job, options
from tests.chaos.testbed.no_gpu import FRAMEWORK

WORDS = ["abc", "hello", "good day", "what", "where", "tree house", "lake", "mountain"]
ROLLOUT_CELLS = 2


def main() -> None:
    parser = argparse.ArgumentParser(usage=__doc__, allow_abbrev=False)
    parser.add_argument("directory", type=Path)
    parser.add_argument("checkout", type=Path)
    parser.add_argument("--num-rollout", type=int, required=True)
    parser.add_argument("--num-trainer-cells", type=int, default=0)
    parser.add_argument("--trainer-cell-size", type=int, default=1)
    parser.add_argument("--node-gpus", type=int, help="with --rollout-python, if --rollout-num-gpus exceeds two")
    parser.add_argument("--rollout-python")
    parser.add_argument("--run-dir", help="it goes before the script, and so do the options after `--`")
    parser.add_argument("--servers", action="store_true")
    parser.add_argument("--no-launcher", action="store_true", help="run the script directly")
    parser.add_argument("--script", default="train.py", help="the training script in the framework's checkout")
    words = sys.argv[1:]
    end = words.index("--") if "--" in words else len(words)
    args, more = parser.parse_known_args(words[:end])
    launcher = [f"trainer_hooks.{FRAMEWORK}", *(["--run-dir", args.run_dir] if args.run_dir else []), *words[end + 1 :]]
    job, gpus = args.directory.resolve(), max(1, args.num_trainer_cells) * args.trainer_cell_size
    if not job.exists():
        make_job(job, rollouts=args.num_rollout)
    more += ["--num-rollout", str(args.num_rollout)]
    if args.num_trainer_cells:
        more += ["--num-trainer-cells", str(args.num_trainer_cells)]
    script = str(args.checkout / args.script)
    if args.rollout_python is None:
        on_ray.main(str(gpus), *launcher, script, *options(job, *more, gpus=gpus))
        return
    with contextlib.ExitStack() as stack:
        if args.servers:
            flags = ["--speculative-by-default"]  # These are the flags of the manual's recipe.
            flags += ["--enable-return-routed-experts"] if "--use-rollout-routing-replay" in more else []
            urls = stack.enter_context(servers(args.rollout_python, job / "hf", *flags))
            more += ["--rollout-external-engine-addrs", *urls]
        else:
            more += ["--rollout-backend", "megatron", "--rollout-python", args.rollout_python]
        generate, total = (gpus, gpus) if "--colocate" in more else (ROLLOUT_CELLS, gpus + ROLLOUT_CELLS)
        total = args.node_gpus or total
        live = [*live_options(job, generate), "--num-gpus-per-node", str(total)]
        run_options = options(job, *live, *more, gpus=gpus, generates=True)
        program = [script] if args.no_launcher else [*launcher, script]
        on_ray.main(str(total), *program, *run_options)


def live_options(job: Path, gpus: int = ROLLOUT_CELLS) -> list[str]:
    """Write a prompt file into `job`, and return the options for generating on `gpus` servers."""
    prompts = job / "prompts.jsonl"
    prompts.write_text("".join(json.dumps({"prompt": word, "answer": word[::-1]}) + "\n" for word in WORDS))
    return f"""
        --rollout-kv-cache-gb 0.01 --rollout-max-requests 16 --router-prometheus-host 127.0.0.1
        --prompt-data {prompts} --input-key prompt --label-key answer --rm-type random
        --rollout-max-response-len 24 --rollout-temperature 1.0
        --rollout-num-gpus {gpus} --rollout-num-gpus-per-engine 1 --update-weight-buffer-size 20000
    """.split()


@contextlib.contextmanager
def servers(python: str, checkpoint: Path, *flags: str) -> Iterator[list[str]]:
    """Start external rollout servers and yield their URLs."""
    options = f"--hf-checkpoint {checkpoint} --rollout-kv-cache-gb 0.01 --rollout-max-requests 16"
    command = [python, "-m", "megatron_rollout.serve", *options.split(), *flags]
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
    """Return the environment variables for a program in the rollout servers' Python environment."""
    return {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}


if __name__ == "__main__":
    main()
    exit_if_driver()  # The launcher does this only where it is the command.
