"""The operations of the seam in slime v0.3.1, and the rows in which its table differs. This imports nothing of slime."""

from __future__ import annotations

from argparse import Namespace

from trainer_hooks.frameworks.launcher.framework_classes import derive_actor
from trainer_hooks.frameworks.slime_0_3.faults import FAULTS
from trainer_hooks.frameworks.slime_0_4.adapter import SlimeAdapter
from trainer_hooks.frameworks.slime_0_4.draft_model import keep_draft_model
from trainer_hooks.frameworks.slime_0_4.rollouts import adapt_options, with_megatron_servers
from trainer_hooks.frameworks.slime_0_4.targets import ACTOR, CELLS, ROLLOUT, ROLLOUTS, SlimeTargets
from trainer_hooks.frameworks.slime_0_4.watching import with_watch
from trainer_hooks.frameworks.targets import Target

_DATA = "slime.backends.megatron_utils.data"


class _OlderTargets(SlimeTargets):
    split_batch = Target(ROLLOUT, "RolloutManager._split_train_data_by_dp", CELLS)
    build_dp_schedule = Target(ROLLOUT, "build_dp_schedule(total_lengths, global_batch_size, rollout_indices)", CELLS)
    tensorize = Target(ROLLOUT, "_tensorize_rollout_data_for_training", CELLS)
    start_engines = Target(ROLLOUT, "ServerGroup.start_engines(port_cursors)", ROLLOUTS, CELLS)
    engine_layouts = Target(ROLLOUT, "RolloutServer.engine_parallel_configs", CELLS)
    log_rollout_data = Target(ACTOR, "log_rollout_data(rollout_id, args, rollout_data)", CELLS)
    metric_contribution = Target(_DATA, "rollout_log_metric_contribution(dp_size)", CELLS)
    reduce_metrics = Target(_DATA, "gather_and_reduce_log_dict", CELLS)
    log = Target("slime.utils.logging_utils", "log", CELLS)


class _OlderAdapter(SlimeAdapter):
    release = "slime v0.3.1"
    tested_commits = ("a6272da0d4f3d0a08520c99a2f3b4f6c887960dc",)
    targets = _OlderTargets
    faults = FAULTS
    absent_options = {**SlimeAdapter.absent_options, "use_score_centering": False}
    data_sources = ("slime.rollout.data_source.",)
    model_files = ("config.json",)

    def use_servers(self, args: Namespace) -> None:
        adapt_options(args)
        derive_actor(self.targets.manager, lambda base: with_megatron_servers(with_watch(base)))
        if args.use_fault_tolerance:
            from trainer_hooks.frameworks.slime_0_3.cells import OlderRetryingGroup
            from trainer_hooks.frameworks.slime_0_4.update_retry import use_update_retries

            use_update_retries(args, OlderRetryingGroup)

    def use_sglang(self, args: Namespace) -> None:
        keep_draft_model(args, self.targets.manager)

    def use_trainer_cells(self, args: Namespace) -> None:
        from trainer_hooks.frameworks.slime_0_3.cells import use_trainer_cells

        use_trainer_cells(args)


ADAPTER = _OlderAdapter()
