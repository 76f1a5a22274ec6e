"""Launch slime with trainer cells and Megatron rollouts.

    python -m trainer_hooks.slime train.py --rollout-backend megatron …

slime ignores unknown options, so without this launcher it would silently run SGLang. The launcher is tested against
slime v0.3.1 and the later commit `TESTED`; see docs/run.md.
"""

from __future__ import annotations

import argparse
import importlib.util
import sys
from collections.abc import Iterable

from trainer_hooks.frameworks.launcher.usage import answer

if __name__ == "__main__" and answer("slime", sys.argv[1:]):  # The imports below take seconds.
    sys.exit()

from trainer_hooks.frameworks.checkpoints.data_position import with_early_position
from trainer_hooks.frameworks.launcher.launch import Framework, derive_actor, launch, submit_by_shell
from trainer_hooks.frameworks.options.args import common_problems, group_problems
from trainer_hooks.frameworks.options.rules import ROLLOUTS, rule_problems
from trainer_hooks.frameworks.releases.needs import Layout
from trainer_hooks.frameworks.releases.slime_version import is_v0_4
from trainer_hooks.frameworks.servers.drafts import log_acceptance
from trainer_hooks.frameworks.servers.router import extend_retries
from trainer_hooks.frameworks.settings import option
from trainer_hooks.frameworks.slime.rollouts import adapt_options, with_megatron_servers

#: THUDM/slime, 2026-08-21
TESTED = "624b824a898ab0ec1fcb4d373004c7f3852bf515"
#: Release v0.3.1.
ALSO_TESTED = ("a6272da0d4f3",)


def use_servers(args: argparse.Namespace) -> None:
    """Make slime start Megatron servers instead of SGLang."""
    adapt_options(args)
    log_acceptance(args)
    if importlib.util.find_spec("slime.backends.sglang_utils.server_control") is None:
        derive_actor("slime.ray.rollout", "RolloutManager", with_megatron_servers)  # An older commit.
        return
    from trainer_hooks.frameworks.slime.watching import with_watch

    derive_actor("slime.ray.rollout", "RolloutManager", lambda base: with_megatron_servers(with_watch(base)))
    if option(args, "use_fault_tolerance"):
        importlib.import_module("trainer_hooks.frameworks.slime.update_retry").use_update_retries(args)


def use_trainer_cells(args: argparse.Namespace) -> None:
    """Make slime train in cells, and keep the dataset position in step with its checkpoints."""
    extend_retries(args)
    derive_actor("slime.ray.rollout", "RolloutManager", with_early_position)
    importlib.import_module("trainer_hooks.frameworks.slime.cells").use_trainer_cells(args)


def problems(args: argparse.Namespace) -> list[str]:
    """Return one message for each option that Megatron rollouts do not support."""
    messages = common_problems(args) + rule_problems(args, ROLLOUTS, "slime")
    if option(args, "sglang_config"):
        messages += [f"--sglang-config: {line}" for line in _group_problems(args)]
    return messages


def _group_problems(args: argparse.Namespace) -> Iterable[str]:
    """Yield one message for each unsupported setting in --sglang-config."""
    from slime.backends.sglang_utils.sglang_config import SglangConfig

    for model in SglangConfig.from_yaml(args.sglang_config).models:
        model.resolve(args)
        for group in model.server_groups:
            group.overrides = {name.replace("-", "_"): value for name, value in group.overrides.items()}
            yield from (f"{model.name}: {line}" for line in group_problems(args, group))
            if args.colocate and (size := group.overrides.get("ep_size", 1)) > 1:
                yield f"{model.name}: ep_size {size}: each rank would get some experts only; leave it out"


def submit(options: str) -> None:
    """Make slime's Python launch scripts submit this launcher with the additional `options`."""
    from slime.utils.external_utils import command_utils

    submit_by_shell(command_utils, "exec_command", "slime", options)


def _parsers() -> Iterable[argparse.ArgumentParser]:
    """Return the separate parser with which slime reads SGLang's options."""
    from slime.backends.sglang_utils.arguments import add_sglang_arguments

    parser = argparse.ArgumentParser(add_help=False)
    add_sglang_arguments(parser)
    return [parser]


FRAMEWORK = Framework(
    name="slime",
    arguments="slime.utils.arguments",
    use_servers=use_servers,
    problems=problems,
    submit=submit,
    parsers=_parsers,
    cells="trainer_hooks.slime",
    tested=TESTED,
    also_tested=ALSO_TESTED,
    other_version=lambda: "trainer_hooks.frameworks.slime.v0_4" if is_v0_4() else None,
    layout=lambda: Layout.SLIME,
    tested_release="slime v0.3.1",
)

if __name__ == "__main__":
    launch(FRAMEWORK, sys.argv[1:])
