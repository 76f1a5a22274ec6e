"""This file makes `tests.chaos` importable also where Miles' own package `tests` is on the path."""
