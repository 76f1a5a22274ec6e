"""Stands in for `ray job submit`: run the job on the test's cluster, with the model shrunk. See `trial_shell.py`.

python -I ray_job.py SETTINGS.json ARGUMENT...

The job inherits the shell's present variables and directory. A real one gets those that the shell had at `ray start`.
"""

import json
import os
import subprocess
import sys
from pathlib import Path


def main(settings_file, *words):
    settings = json.loads(Path(settings_file).read_text())
    runtime = next(word for word in words if word.startswith("--runtime-env-json=")).partition("=")[2]
    variables = json.loads(runtime)["env_vars"] | settings["variables"]
    del variables["PYTHONPATH"]  # It names the image's Megatron.
    # The checkout with train.py may really be in /root.
    placed = {word for word in words if word.startswith("/root/") and not word.endswith(".py")}
    command = [word.replace("/root/", settings["root"], 1) if word in placed else word for word in words]
    command = [*command[command.index("--") + 1 :], *settings["options"]]
    command += settings["engine_options"]["megatron" if "--rollout-backend" in command else "sglang"]
    logs = Path(os.environ["RAY_TMPDIR"], "ray/session_latest/logs")
    earlier = set(logs.glob("worker-*"))
    status = subprocess.call(command, env=os.environ | variables)
    for path in sorted(set(logs.glob("worker-*")) - earlier):  # A tiny job may end before Ray has forwarded these.
        print(path.read_text(errors="replace"))
    return status


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
