import signal
import sys

from trainer_hooks.report.trial_report import main

if __name__ == "__main__":
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # Exit quietly when piped into `head`.
    sys.exit(main())
