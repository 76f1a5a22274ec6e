"""One shareable page about a trial or a run."""
