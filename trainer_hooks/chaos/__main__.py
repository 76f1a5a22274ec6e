"""Entry point of `python -m trainer_hooks.chaos`."""

import sys

from trainer_hooks.chaos.cli import main

if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)
