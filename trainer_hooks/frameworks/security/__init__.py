"""The tokens that protect the servers, and the filter that keeps credentials out of a run's output and files."""
