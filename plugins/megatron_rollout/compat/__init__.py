"""Backward compatibility with earlier releases.

- `aliases` is an import hook that resolves the old paths and names in the tables `moved` and `first_release`.
- `_adapters` has the decorators with which today's classes and functions accept old arguments and keep old members.
- `frozen` has the implementations that only old programs use. They are imported on first use.

These interfaces of b584427 are deprecated:

- `megatron_rollout.generation.MegatronGeneration`: use `megatron_rollout.MegatronGeneration`, with NeMo RL's
  signatures.
- `megatron_rollout.requests`, `.lifecycle`, `.refit_calls`: use the top-level exports and `.nemo_rl`.
- `megatron_rollout.frontend`, `.weight_sync`, `.policy_config`, `.local_cell`: use `.http`, `.refit`, `.nemo_rl.setup`,
  `.serve`.
- `CellLifecycle`, `RolloutCell.status`: use `Generation.states`, and `/metrics`.
- `trainer_hooks.host_engine`, `MegatronEngine`, `trainer_hooks.miles.MegatronRollout`: use the launchers.
- `TrainerCell`, `transition`: use `trainer_hooks.cells.supervision.fleet`.
- `Cluster`'s `strategy`, `cpus_per_bundle`, `name` and bundle methods: use `Cluster.place`.
- `EngineConfig.async_sched_mode`: use `async_scheduling`.
- `plan_steps(rollout_ids, size)`: use `plan_steps(args, data)`.
- `schema=`, `samples=`, `merge_shards`, `build_dp_schedule`: use the shards' `partition` and `step_rows`.
- `add_rollout_backend_arguments`: use `add_engine_arguments`, `add_cell_arguments`.

Two fields have no successor, but still take effect. `EngineConfig(inference_cuda_graph_scope="none")` disables CUDA
graphs, and a `LayoutConfig.transformer_impl` other than the trainer's gives colocated generation its own model.
Deprecated fields survive `dataclasses.replace`, but are absent from `dataclasses.fields` and ignored by `==`. `==` also
ignores the keyword-only `keep_prefix_cache_on_refit`, `release_weights_on_sleep` and
`use_cuda_graphs_for_non_decode_steps`, which now defaults to `True`.
"""
