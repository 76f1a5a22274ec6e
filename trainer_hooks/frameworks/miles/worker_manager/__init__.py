"""The development version of Miles, in which a worker manager starts all train actors and rollout servers."""
