"""What the launcher does for --low-memory-logprobs, and how our hooks reach the train actors."""

from argparse import Namespace

import pytest
from fake_framework import ADAPTERS

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.frameworks.options.trainer_memory import use_memory_hooks
from trainer_hooks.frameworks.seam.adapter import use_adapter
from trainer_hooks.frameworks.seam.init_hooks import add_init_hook
from trainer_hooks.frameworks.seam.settings import Settings, load_function


def options(**given):
    plain = dict(low_memory_logprobs=True, num_trainer_cells=None, loss_type="policy_loss", rollout_top_p=1.0)
    return Namespace(**plain | {"custom_megatron_init_path": None} | given)


def hooks(args, framework="slime"):
    use_adapter(ADAPTERS[framework])
    use_memory_hooks(args)
    return [path.split(".")[-2] for path in Settings(args).init_hooks]


def test_the_option_needs_no_other_feature():
    assert hooks(options()) == hooks(options(loss_type="sft_loss")) == ["low_memory", "out_of_memory"]
    assert hooks(options(rollout_top_p=0.9), "miles") == ["out_of_memory"], "Miles has its own kernel"


def test_only_runs_with_a_feature_of_ours_get_the_advice():
    plain = options(low_memory_logprobs=False)
    assert hooks(plain) == [] and plain.custom_megatron_init_path is None
    for feature in (dict(num_trainer_cells=1), dict(rollout_backend="megatron")):
        assert hooks(options(low_memory_logprobs=False, **feature)) == ["out_of_memory"]


@pytest.mark.parametrize(
    ("given", "named"),
    [
        (dict(loss_type="custom_loss"), "--loss-type custom_loss"),
        (dict(loss_type="loss_of_a_later_release"), "--loss-type loss_of_a_later_release"),
        (dict(rollout_top_p=0.9), "--rollout-top-p 0.9"),
    ],
)
def test_what_may_read_the_logits_is_rejected_in_one_line(given, named):
    with pytest.raises(ConfigError) as error:
        hooks(options(**given))
    (problem,) = error.value.problems
    assert problem.startswith(f"--low-memory-logprobs cannot run this: {named}")


def own(args):
    args.calls.append("own")


def first(args):
    args.calls.append("first")


def second(args):
    args.calls.append("second")


def test_each_hook_runs_once_and_after_the_scripts_own():
    args = options(custom_megatron_init_path=f"{__name__}.own", calls=[])
    for name in ("first", "second", "first"):
        add_init_hook(args, f"{__name__}.{name}")
    load_function(args.custom_megatron_init_path)(args)
    assert args.calls == ["own", "first", "second"]
