"""A rollout cell as a standalone server with the command line of `sglang.launch_server`."""
