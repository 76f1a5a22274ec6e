"""Images for Qwen3.5 and Qwen3-VL: the configuration, the preprocessing and the vision encoder."""
