"""What the shared code knows of a framework: its adapter, its table of functions, its options and its objects."""
