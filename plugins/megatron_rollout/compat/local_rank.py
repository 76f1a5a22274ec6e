"""A released command, which needs a file at this path. Its code is in `frozen.local_rank`."""

import sys

from megatron_rollout.compat.frozen.local_rank import main, run

__all__ = ["main", "run"]

if __name__ == "__main__":
    sys.exit(main())
