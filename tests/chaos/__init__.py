"""Chaos tests, which inject faults into real training runs and verify the recovery."""
