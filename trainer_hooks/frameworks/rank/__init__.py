"""A train actor's process, one per GPU: it extends the framework's trainer across cells, and sends the weights."""
