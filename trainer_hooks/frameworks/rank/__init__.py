"""Code that runs in each train actor (one per GPU): it extends the framework's trainer across cells and sends weights."""
