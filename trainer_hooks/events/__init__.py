"""The event log of a run, the other files that the driver writes beside it, and what is derived from them."""
