"""The adapters for Miles. `trainer_hooks.miles` is their launcher, and `version` tells the generations apart."""
