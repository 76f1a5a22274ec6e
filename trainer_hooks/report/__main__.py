import sys

from trainer_hooks.report.trial_report import main

if __name__ == "__main__":
    sys.exit(main())
