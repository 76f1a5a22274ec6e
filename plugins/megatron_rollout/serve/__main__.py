"""Entry point of `python -m megatron_rollout.serve`."""

import sys

from megatron_rollout.serve.cli import main

if __name__ == "__main__":
    sys.exit(main())
