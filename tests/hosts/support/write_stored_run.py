"""Record an interrupted run of the framework for the tests that resume it, or a dump with its settings.

Copy this file and `stored_framework_runs.py` into a checkout of the release. Run it in slime's environment, and in that of
`tests/hosts/lora/make_env.sh`:

    python tests/hosts/support/write_stored_run.py slime tests/hosts/stored/RELEASE-slime-run.tar.xz
    python tests/hosts/support/write_stored_run.py pruned tests/hosts/stored/RELEASE-pruned-run.tar.xz
    python tests/hosts/support/write_stored_run.py recovery tests/hosts/stored/RELEASE-recovery-run.tar.xz
    python tests/hosts/support/write_stored_run.py positions tests/hosts/stored/RELEASE-positions-run.tar.xz
    python tests/hosts/support/write_stored_run.py dump tests/hosts/stored/RELEASE-dump.tar.xz
    python tests/hosts/support/write_stored_run.py lora tests/hosts/stored/RELEASE-lora-run.tar.xz

Run this one in the environment of Miles v0.1.0:

    python tests/hosts/support/write_stored_run.py run-dir tests/hosts/stored/RELEASE-miles-run.tar.xz

Run this one in the environment of each recommended framework:

    python tests/hosts/support/write_stored_run.py killed tests/hosts/stored/RELEASE-FRAMEWORK-killed-run.tar.xz

Run this one with release 0.8.0, which is the last for slime v0.3.1, in that environment:

    python tests/hosts/support/write_stored_run.py slime-0.3 tests/hosts/stored/RELEASE-slime-0.3-runs.tar.xz
"""

import os
import shutil
import signal
import socket
import sys
import tarfile
import tempfile
from functools import partial
from pathlib import Path

from environment import use_testbed, use_transformer_engine

use_testbed()
if sys.argv[1] == "lora":
    use_transformer_engine()

from tests.chaos.testbed import no_gpu  # noqa: E402, F401

from stored_framework_runs import (  # noqa: E402  # isort: skip
    ASYNC_IN_CELLS,
    ASYNC_WITHOUT_CELLS,
    INTERRUPTED,
    INTERRUPTED_LATE,
    LORA,
    PRUNED,
    RECOVERY,
    STOPPED_RUN,
    KILLED_RUN,
    WITH_PROMPTS,
    WITHOUT_DATASET,
    continue_lora,
    launch,
)
from tests.chaos.testbed.job import make_job  # noqa: E402  # isort: skip


def write_slime(root):
    status, output = launch(make_job(root / "job"), root, "a", INTERRUPTED)
    assert status == 1, output[-4000:]
    return ["a/events.jsonl", "save/iter_0000001", "save/latest_checkpointed_iteration.txt"]


def keep_only_latest_tensors(saves):
    for checkpoint in sorted(saves.glob("iter_*"))[:-1]:
        for shard in checkpoint.glob("*.distcp"):
            shard.unlink()


def write_interrupted_late(options, root):
    status, output = launch(make_job(root / "job", rollouts=7), root, "a", f"{options} {INTERRUPTED_LATE}")
    assert status == 1, output[-4000:]
    keep_only_latest_tensors(root / "save")
    return ["a/events.jsonl", "save"]


def write_run_dir(root):
    from experiment import Experiment

    from tests.chaos.testbed.nodes import local_nodes

    with local_nodes(gpus=1) as nodes:
        run = Experiment(make_job(root / "job", rollouts=6), root, nodes.environment, STOPPED_RUN)
        with run.held_in(3) as wait, run.launched("", status=130):
            wait()
            run.stop()
    keep_only_latest_tensors(run.saves)
    return ["run"]


def write_dump(root):
    from moe_job import make_moe_job
    from test_recorded_settings import record

    record(make_moe_job(root / "job"), root, "--router-policy manual")
    return ["rollout_data"]


def write_lora(root):
    """The archive also has the adapter with which the release has finished a copy of the run."""
    import torch
    from lora_runs import Run, make_model

    run = Run(make_model(root / "job"), root / "a", script=None).train(f"{LORA} {INTERRUPTED}", servers=1, status=1)
    finished = continue_lora(Run(run.job, shutil.copytree(run.directory, root / "copy"), script=None))
    torch.save(finished.adapter(2), root / "finished.bin")
    return ["job", "a/run/events.jsonl", "a/saved", "a/samples/2.pt", "finished.bin"]


def write_killed(root):
    """The driver is killed after rollout 2. The archive also has the last weights of a run that nothing has stopped."""
    from experiment import experiments, weights
    from safetensors.torch import save_file

    job = make_job(root / "job", rollouts=4, layers=1, hidden=16, heads=2, kv_heads=1, head_dim=8, ffn=16)
    with experiments(job, KILLED_RUN) as experiment:
        (whole := experiment(root / "whole")).launch("")
        run = experiment(root / "a")
        with run.held_in(3) as wait, run.launched("", -signal.SIGKILL):
            wait()
            run.driver.kill()
    for folder in (*run.saves.glob("events"), *run.saves.glob("rollout/*/debug_events")):
        shutil.rmtree(folder)  # Miles' own logs hold this machine's environment variables, and a resume needs none.
    heartbeat = run.run / "heartbeat"
    heartbeat.write_text(heartbeat.read_text().replace(socket.gethostname(), "node"))
    save_file(weights(whole.saves, 3), root / "finished.safetensors")
    return ["job", "a/run", "finished.safetensors"]


def write_older_slime(root):
    """Two runs of train_async.py end in the generation of rollout 3, and one of train.py in the training of rollout 2."""
    from experiment import Experiment
    from framework_runs import forks

    from tests.chaos.testbed.nodes import local_nodes

    job = make_job(root / "job", rollouts=4, layers=1, hidden=16, heads=2, kv_heads=1, head_dim=8, ffn=16)
    os.environ.update(forks().variables)
    with local_nodes(gpus=2) as nodes:
        in_cells = Experiment(job, root / "in-cells", nodes.environment, ASYNC_IN_CELLS)
        without_cells = Experiment(job, root / "without-cells", nodes.environment, ASYNC_WITHOUT_CELLS)
        for run in (in_cells, without_cells):
            run._command[3] = run._command[3].with_name("train_async.py")
        removed = "--keep-old-actor --update-weights-interval 2 --profile-target train_overall"
        with in_cells.held_in(3) as wait, in_cells.launched(removed, -signal.SIGKILL):
            wait()
            in_cells.until(lambda: len(in_cells.events("accepted")) == 3)
            in_cells.driver.kill()
        (without_cells.folder / "raise-3").touch()
        with without_cells.launched("", status=1, diff=f"--save {without_cells.saves}"):
            pass
        without_dataset = Experiment(job, root / "without-dataset", nodes.environment, WITHOUT_DATASET)
        without_dataset.launch(f"--disable-rollout-global-dataset --recovery-save-interval 0 {INTERRUPTED}", status=1)
    for run in (in_cells, without_dataset):
        heartbeat = run.run / "heartbeat"
        heartbeat.write_text(heartbeat.read_text().replace(socket.gethostname(), "node"))
    (in_cells.run / "admin_token").unlink()
    (without_dataset.run / "error.log").unlink()
    return ["job", "in-cells/run", "without-cells/run", "without-dataset/run"]


def main(kind, archive):
    with tempfile.TemporaryDirectory() as root:
        writers = {
            "slime": write_slime,
            "pruned": partial(write_interrupted_late, PRUNED),
            "recovery": partial(write_interrupted_late, RECOVERY),
            "positions": partial(write_interrupted_late, WITH_PROMPTS),
            "run-dir": write_run_dir,
            "dump": write_dump,
            "lora": write_lora,
            "killed": write_killed,
            "slime-0.3": write_older_slime,
        }
        names = writers[kind](Path(root))
        with tarfile.open(archive, "w:xz") as tar:
            for name in names:
                tar.add(Path(root, name), name)


if __name__ == "__main__":
    main(*sys.argv[1:])
