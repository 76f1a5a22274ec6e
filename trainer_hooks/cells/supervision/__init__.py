"""The driver starts, watches, kills and replaces cells, and keeps track of their hardware."""
