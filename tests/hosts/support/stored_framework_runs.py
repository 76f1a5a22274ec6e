"""The commands of the runs in `tests/hosts/stored`, which `write_stored_run.py` interrupts and the tests resume."""

from pathlib import Path

from framework_runs import LIMIT_S, running

from trainer_hooks.chaos.testbed.no_gpu import PACKAGED

STORED = Path(__file__).parents[1] / "stored"
#: The run ends in its third rollout, with checkpoints of the first two.
INTERRUPTED = "--enable-fault-injection --inject-fault before_vote:SIGKILL:trainer:0@2 --max-run-restarts 0"
#: This run deletes checkpoints. With `INTERRUPTED_LATE` it ends in rollout 5.
PRUNED = "--num-rollout 7 --save-retain-interval 3"
#: With `INTERRUPTED_LATE`, this run ends with the script's checkpoints 1 and 3, and the recovery checkpoint 4.
RECOVERY = "--num-rollout 7 --save-interval 2 --recovery-save-interval 1"
INTERRUPTED_LATE = INTERRUPTED.replace("@2", "@5")
SCRIPT = f"--script {Path(__file__).with_name('miles_rl_train.py')}" if PACKAGED else ""
#: The next adapter depends on the optimizer's moments and on the schedule's position.
LORA = """--megatron-to-hf-mode bridge --lora-dropout 0 --target-modules all-linear --num-rollout 3 --num-trainer-cells 1
    --lr-decay-style linear --lr-decay-iters 12"""


def launch(job, directory, name, more=""):
    """Run the experiment `name`, and return its exit status and its output."""
    options = f"""--num-rollout 3 --num-trainer-cells 1 --output-dir {directory}/{name} --save {directory}/save
        --save-interval 1 --disable-rollout-global-dataset {SCRIPT} {more}"""
    with running(job, log := directory / "log", *options.split()) as run:
        return run.wait(LIMIT_S), log.read_text()


def continue_lora(run):
    """Finish the interrupted LoRA run on the samples that it had generated."""
    samples = f"--load-debug-rollout-data {run.directory}/samples/{{rollout_id}}.pt --disable-rollout-global-dataset"
    return run.train(f"{LORA} {samples}", servers=0)
