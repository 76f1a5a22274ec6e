"""The wrong results of slime v0.4.0 and its main."""

from __future__ import annotations

from trainer_hooks.frameworks.option_view import view
from trainer_hooks.frameworks.options.inherited_faults import Fault, grades_without_box, weights_without_tis

LOSS = "slime/backends/megatron_utils/loss.py"

FAULTS = (
    weights_without_tis(LOSS, "or use slime's main"),
    grades_without_box("slime/rollout/rm_hub/__init__.py", "leave out the prefix boxed_"),
    Fault(
        options="--advantage-estimator ppo with a vision model",
        effect="the critic's value head is attached to a wrapper that never calls it",
        upstream="THUDM/slime#2450",
        applies=lambda args: args.use_critic and "slime_plugins.models.qwen3_5_vl" in (view(args).spec or ()),
        file="slime/backends/megatron_utils/model_provider.py",
        lacks='"language_model"',
        remedy="use slime's main, or an estimator without a critic",
    ),
)
