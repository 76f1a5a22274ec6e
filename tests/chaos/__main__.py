"""Entry point of `python -m tests.chaos`."""

import sys

from tests.chaos.cli import main

if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)
