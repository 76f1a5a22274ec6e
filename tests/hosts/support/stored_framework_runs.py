"""The commands of the runs in `tests/hosts/stored`, which `write_stored_run.py` interrupts and the tests resume."""

from pathlib import Path

import torch
from experiment import SYNTHETIC
from framework_modules import framework_module
from framework_runs import LIMIT_S, PYTHON, running

from tests.chaos.testbed.job import ANSWERS, NO_PROMPTS, PROMPTS

STORED = Path(__file__).parents[1] / "stored"
#: The run ends in its third rollout, with checkpoints of the first two.
INTERRUPTED = "--enable-fault-injection --inject-fault before_vote:SIGKILL:trainer:0@2 --max-run-restarts 0"
#: This run deletes checkpoints. With `INTERRUPTED_LATE` it ends in rollout 5.
PRUNED = "--num-rollout 7 --save-retain-interval 3"
#: With `INTERRUPTED_LATE`, this run ends with the script's checkpoints 1 and 3, and the recovery checkpoint 4.
RECOVERY = "--num-rollout 7 --save-interval 2 --recovery-save-interval 1"
#: The same with a dataset, and with the script's checkpoint 3 alone. The empty option turns the testbed's dumps off.
WITH_PROMPTS = f"""{RECOVERY} --save-interval 4 --load-debug-rollout-data= --input-key prompt
    --rollout-function-path {__name__}.generate_rollout"""
INTERRUPTED_LATE = INTERRUPTED.replace("@2", "@5")
#: The next adapter depends on the optimizer's moments and on the schedule's position.
LORA = """--megatron-to-hf-mode bridge --lora-dropout 0 --target-modules all-linear --num-rollout 3 --num-trainer-cells 1
    --lr-decay-style linear --lr-decay-iters 12"""
#: The script of a run with --run-dir, which is stopped in the generation of rollout 3.
STOPPED_RUN = f"{SYNTHETIC} --debug-train-only --num-rollout 6 --lr-decay-style cosine"
#: The script of a run with --run-dir. Its last weights depend on the moments, the schedule and the dataset position.
KILLED_RUN = f"""{SYNTHETIC} --debug-train-only --num-rollout 4 --lr-decay-style cosine --save-interval 2
    --recovery-save-interval 0"""
#: The scripts of three runs of slime v0.3.1, without the options that v0.4.0 has removed. Each has saved rollout 1.
ASYNC_IN_CELLS = f"""--num-rollout 4 --save-interval 2 --recovery-save-interval 0 --rollout-backend megatron
    --rollout-python {PYTHON} --custom-rm-path experiment.reward --heartbeat-misses 600"""
ASYNC_WITHOUT_CELLS = f"--num-rollout 4 --save-interval 2 {SYNTHETIC} --debug-train-only"
WITHOUT_DATASET = f"--save-interval 2 --debug-train-only --rollout-function-path {__name__}.stored_samples"


def launch(job, directory, name, more=""):
    """Run the experiment `name`, and return its exit status and its output."""
    dataset = NO_PROMPTS
    if WITH_PROMPTS in more:
        (directory / "prompts.jsonl").write_text('{"prompt": "abc"}\n' * 100)
        dataset = f"--prompt-data {directory}/prompts.jsonl"
    options = f"""--num-rollout 3 --num-trainer-cells 1 --output-dir {directory}/{name} --save {directory}/save
        --save-interval 1 {dataset} {more}"""
    with running(job, log := directory / "log", *options.split()) as run:
        return run.wait(LIMIT_S), log.read_text()


def generate_rollout(args, rollout_id, data_source, evaluation=False):
    """Fail unless the dataset position is this rollout's, and return the job's synthetic samples."""
    assert data_source.get_samples(PROMPTS)[0][0].index == rollout_id * PROMPTS * ANSWERS
    return stored_samples(args, rollout_id, data_source)


def stored_samples(args, rollout_id, data_source, evaluation=False):
    """Return the job's synthetic samples, and draw no prompts."""
    saved = torch.load(Path(args.hf_checkpoint).with_name(f"{rollout_id}.pt"), weights_only=False)["samples"]
    samples = list(map(framework_module("utils.types").Sample.from_dict, saved))
    return [samples[first : first + ANSWERS] for first in range(0, len(samples), ANSWERS)]


def continue_lora(run):
    """Finish the interrupted LoRA run on the samples that it had generated."""
    samples = f"--load-debug-rollout-data {run.directory}/samples/{{rollout_id}}.pt {NO_PROMPTS}"
    return run.train(f"{LORA} {samples}", servers=0)
