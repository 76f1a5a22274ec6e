"""Backward compatibility with earlier releases.

- `aliases` is an import hook that resolves the old paths and names in the tables `moved` and `first_release`.
- `_adapters` has the decorators with which today's classes and functions accept old arguments and keep old members.
- `frozen` has the implementations that only old programs use. They are imported on first use.
"""
