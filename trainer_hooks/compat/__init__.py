"""Backward compatibility with earlier releases. New code does not use anything in this package."""
