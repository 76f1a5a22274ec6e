"""The entry point of `python -m trainer_hooks.export`."""

import sys

from trainer_hooks.export.cli import main

if __name__ == "__main__":
    sys.exit(main())
