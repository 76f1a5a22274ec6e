"""The entry point of `python -m trainer_hooks.stop`."""

import sys

from trainer_hooks.stop.cli import main

if __name__ == "__main__":
    sys.exit(main())
