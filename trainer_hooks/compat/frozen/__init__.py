"""Implementations of earlier releases that today's code does not run. Each is imported when a program first uses it."""
