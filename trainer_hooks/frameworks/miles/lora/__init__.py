"""LoRA in Miles: the options of a run, its checkpoints, and its trainer cells."""
