"""Run a training script of slime with Megatron rollouts, trainer cells or both. See docs/run.md.

python -m trainer_hooks.slime --run-dir DIR train.py …
"""

import sys

from trainer_hooks.frameworks.launcher.usage import answer

if __name__ == "__main__" and not answer("slime", sys.argv[1:]):
    from trainer_hooks.frameworks.launcher.launch import launch  # This takes seconds.
    from trainer_hooks.frameworks.seam.adapter import installed_adapter

    launch(installed_adapter("slime"), sys.argv[1:])
