"""What a run measures and shows: the phases of a step, the framework's logged metrics and the servers' states."""
