"""`--rollout-function-path trainer_hooks.miles.MegatronRollout`, which b584427 offered instead of the launcher."""

from __future__ import annotations

from typing import Any

from megatron_rollout.config import ConfigError
from trainer_hooks.frameworks.auth import choose_token
from trainer_hooks.frameworks.miles.options import problems
from trainer_hooks.frameworks.options.args import add_launcher_arguments, raise_if, wants_megatron
from trainer_hooks.frameworks.releases.miles_version import has_rollout_manager

STANDARD_ROLLOUT = "miles.rollout.inference_rollout.inference_rollout_common.InferenceRolloutFn"


class MegatronRollout:
    """Miles' standard rollout function on Megatron servers. The rollout manager builds it before starting the engines."""

    def __init__(self, input: Any) -> None:
        from miles.rollout.inference_rollout.compatibility import load_rollout_function

        if wants_megatron(input.args):
            if not has_rollout_manager() or input.args.num_trainer_cells:
                needs = "MegatronRollout needs Miles v0.1.0 and no trainer cells"
                raise ConfigError([f"{needs}; remove it and use python -m trainer_hooks.miles train.py"])
            from trainer_hooks.frameworks.miles.rollout_manager.servers import prepare_manager

            choose_token(input.args)
            raise_if(problems(input.args))
            prepare_manager(input.args)
        self._rollout = load_rollout_function(input, STANDARD_ROLLOUT)

    def __call__(self, input: Any) -> Any:
        return self._rollout(input)

    @staticmethod
    def add_arguments(parser: Any) -> None:
        add_launcher_arguments(parser)
        parser.set_defaults(rollout_backend="megatron")
