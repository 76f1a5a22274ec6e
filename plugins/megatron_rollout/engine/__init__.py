"""One rank's engine: model, attention, checkpoint, sampling, requests."""
