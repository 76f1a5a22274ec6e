import sys

from trainer_hooks.doctor.cli import main

if __name__ == "__main__":
    sys.exit(main())
