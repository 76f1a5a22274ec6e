"""The launcher's code, which adds our options to the training script, validates all options and installs the adapters."""
