"""The launcher's process, before the training script goes on: it adds our options, checks all, and installs the adapters."""
