"""The wrong results of Miles v0.2.1, and our corrections of those that have no harmless way around them."""

from __future__ import annotations

from argparse import Namespace
from typing import Any

from megatron_rollout.patches import Original, wrapper_of
from trainer_hooks.frameworks.miles_0_2.targets import WorkerTargets
from trainer_hooks.frameworks.option_view import view
from trainer_hooks.frameworks.options.inherited_faults import Fault, weights_without_tis

_PROVIDER = "miles.backends.megatron_utils.model_provider"


def sum_value_bias_gradients(args: Namespace) -> None:
    """Let Megatron sum the gradient of the value head's bias over the TP ranks, each of which has a part of the tokens."""

    @wrapper_of(f"{_PROVIDER}.LinearForLastLayer", "__init__")
    def with_marked_bias(original: Original, head: Any, *arguments: object, **options: object) -> None:
        """Sum the gradient of the critic's bias over the TP ranks, as that of its weight."""
        original(head, *arguments, **options)
        if head.bias is not None:
            head.bias.sequence_parallel = head.sequence_parallel


def use_restoring_ranks(args: Namespace) -> None:
    """Make Miles start the train actor of `offloading.py` in place of its own."""
    create = WorkerTargets.create_ranks.get()

    def create_restoring(config: object) -> object:
        spec = create(config)
        is_usual_actor = spec.worker_class.endswith(".MegatronTrainRayActor")
        restoring = {"worker_class": f"{__package__}.offloading.RestoringRank"}
        return spec.model_copy(update=restoring) if is_usual_actor else spec

    WorkerTargets.create_ranks.replace(staticmethod(create_restoring), reason="Restore the weights in each wake-up.")


#: Miles v0.1.0 has it too.
VALUE_BIAS = Fault(
    options="--advantage-estimator ppo with --sequence-parallel",
    effect="each TP rank trains the value head's bias on its own part of the tokens, so the ranks' values drift apart",
    upstream="None; slime has the correction",
    applies=lambda args: args.use_critic and args.train_backend == "megatron" and view(args)["sequence_parallel"],
    file=f"{_PROVIDER.replace('.', '/')}.py",
    lacks="bias.sequence_parallel",
    correction=f"{__name__}.sum_value_bias_gradients",
)
FAULTS = (
    weights_without_tis("miles/backends/training_utils/loss/hub/corrections.py", "or use a function of your own"),
    VALUE_BIAS,
    Fault(
        options="--offload-train, which --colocate and a critic imply",
        effect="the actor's weights are undefined when it wakes up for anything but a step with advantages, such as a "
        "save beside a critic or an evaluation's export",
        upstream="None; slime restores them",
        applies=lambda args: args.train_backend == "megatron" and args.offload_train,
        file="miles/utils/arguments.py",
        has="disable_param_buffers_cpu_backup = True",
        correction=use_restoring_ranks,
    ),
)
