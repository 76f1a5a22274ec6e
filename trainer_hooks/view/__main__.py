import sys

from trainer_hooks.view.dashboard import main

if __name__ == "__main__":
    sys.exit(main())
