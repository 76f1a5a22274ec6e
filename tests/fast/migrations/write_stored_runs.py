"""Write the stored runs of a release, which every later release must be able to open.

Run it with the Python of an environment in which that release is installed:

    RELEASE_ENV/bin/python tests/fast/migrations/write_stored_runs.py RELEASE

It writes `stored_runs/RELEASE.tar.xz` with a tiny model, prompts, a reward function and one directory per run. Each run has
five rollouts, checkpoints after rollouts 1 and 3, spill files of rollouts 2 to 4, and its options in `argv.json`.
"""

import json
import os
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from trainer_hooks.trainer.tiny_checkpoint import make_checkpoint

COMMON = """--rollout-backend megatron --hf-checkpoint model --prompt-data prompts.jsonl --label-key label
    --custom-rm-path reward.reward --rollout-shuffle --num-rollout 5 --rollout-batch-size 3 --n-samples-per-prompt 4
    --rollout-max-response-len 4 --lr 1e-2 --lr-decay-style linear --lr-decay-iters 10 --save-interval 2 --check-weights"""
RUNS = {
    "grpo": """--apply-chat-template --kl-loss-coef 0.1 --num-trainer-cells 2 --num-rollout-cells 1 --use-fault-tolerance
        --on-cell-failure wait --heartbeat-misses 60 --enable-fault-injection
        --inject-fault before_vote:SIGKILL:trainer:1@1""",
    "ppo": "--advantage-estimator ppo --use-distributed-optimizer --colocate --num-trainer-cells 1",
    # Its checkpoints and spill files hold open samples.
    "ahead": "--max-rollouts-ahead 2 --use-tis --colocate --num-trainer-cells 1 --heartbeat-misses 60",
}


def main(release):
    with tempfile.TemporaryDirectory() as temporary:
        root = Path(temporary)
        sizes = dict(layers=1, hidden=16, heads=2, kv_heads=1, head_dim=8, ffn=16)
        make_checkpoint(root / "model", characters="abcd>", chat_template="{{ messages[0].content }}>", **sizes)
        prompts = [{"input": text, "label": text[-1]} for text in ("ab", "bc", "cd", "da", "ac", "bd", "ca")]
        (root / "prompts.jsonl").write_text("".join(f"{json.dumps(prompt)}\n" for prompt in prompts))
        (root / "reward.py").write_text("def reward(args, sample):\n    return sample.response.count(sample.label)\n")
        for name, options in RUNS.items():
            argv = [*COMMON.split(), *options.split(), "--output-dir", name]
            # An absolute path ends up in the spill files, and it is wrong once the archive is unpacked elsewhere.
            command = [sys.executable, "-m", "trainer_hooks.trainer", *argv, "--prompt-data", root / "prompts.jsonl"]
            subprocess.run(command, cwd=root, check=True)
            (root / name / "argv.json").write_text(json.dumps(argv))
            (root / name / "run.png").unlink()
        with tarfile.open(Path(__file__).parent / "stored_runs" / f"{release}.tar.xz", "w:xz") as archive:
            for name in sorted(set(os.listdir(root)) - {"__pycache__"}):
                archive.add(root / name, name)


if __name__ == "__main__":
    main(sys.argv[1])
