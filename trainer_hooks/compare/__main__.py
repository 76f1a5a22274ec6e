import sys

from trainer_hooks.compare.cli import main

if __name__ == "__main__":
    sys.exit(main())
