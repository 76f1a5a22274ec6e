"""The settings of engines and rollout cells, and the flags that set them."""
