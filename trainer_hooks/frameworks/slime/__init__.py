"""The adapters for slime. `trainer_hooks.slime` is their launcher."""
