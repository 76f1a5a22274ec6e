"""--dry-run with the frameworks' real Python launch scripts. No command of this machine is on their PATH but the shell."""

import os
import shutil
import subprocess
import sys

from environment import ROOT
from framework_runs import LIMIT_S
from trial_shell import CHECKOUT, INERT, _write_root

from tests.chaos.testbed.no_gpu import FRAMEWORK, IS_MILES

#: slime's only example of this kind needs a vision model.
SLIME_SCRIPT = """
import slime.utils.external_utils.command_utils as U
U.exec_command("pkill -9 sglang; hf download Qwen/Qwen3-4B")
U.convert_checkpoint("new", "qwen3-4B", 2, dir_dst="{root}")
options = "--hf-checkpoint {root}/Qwen3-4B --ref-load {root}/Qwen3-4B_torch_dist --colocate --num-rollout 3"
data = "--prompt-data {root}/dapo-math-17k/dapo-math-17k.jsonl --eval-prompt-data aime {root}/aime-2024/aime-2024.jsonl"
U.execute_train(f"{{options}} {{data}}", 2, "qwen3-4B")
"""


def test_a_preview_runs_no_command_changes_no_file_and_prints_the_plan_and_what_is_missing(tmp_path):
    root, stubs = tmp_path / "root", tmp_path / "bin"
    options = _write_root(root)
    (missing,) = root.rglob("aime-2024.jsonl")
    missing.unlink()
    stubs.mkdir()
    (stubs / "bash").symlink_to(shutil.which("bash"))
    for name in (*INERT, "ray", "mkdir", "rm"):
        (stubs / name).write_text(f"#!/bin/sh\necho {name} >> {root}/executed\n")
        (stubs / name).chmod(0o755)
    if IS_MILES:  # This one also downloads and converts.
        places = f"--model-dir {root}/models --data-dir {root}/datasets --output-dir {root}/new"
        places += f" --extra-python-paths {ROOT}"  # The job's `tests` would otherwise be those of Miles.
        script = f"scripts/run_qwen3_4b.py full-train --hardware H100 {places}".split()
    else:
        (tmp_path / "run.py").write_text(SLIME_SCRIPT.format(root=root))
        script = [tmp_path / "run.py"]
    before = {path: path.stat().st_mtime_ns for path in root.rglob("*")}
    command = [
        sys.executable,
        "-m",
        f"trainer_hooks.{FRAMEWORK}",
        "--run-dir",
        root / "run",
        "--dry-run",
        "--context-parallel-size=1",
        *options,
        *script,
    ]
    environment = os.environ | {"PATH": str(stubs)}
    done = subprocess.run(command, cwd=CHECKOUT, env=environment, capture_output=True, text=True, timeout=LIMIT_S)
    assert {path: path.stat().st_mtime_ns for path in root.rglob("*")} == before
    assert done.returncode == 0, done.stdout + done.stderr
    assert (
        f"create them:\n  --eval-prompt-data {missing}\n" in done.stdout and f"{root}/run, which is new" in done.stdout
    )
