"""What runs inside a trainer cell's ranks: the cross-cell all-reduce, votes, heals and checkpoint files."""
