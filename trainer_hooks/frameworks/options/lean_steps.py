"""Decide which work `--lean-steps` omits in a run, and in which rollouts.

The option rejects no script: work that another option needs is kept. `rank/lean_steps.py` omits the forward passes, and
`driver/skipping.py` the samples.
"""

from __future__ import annotations

import enum
import importlib
import re
from argparse import Namespace
from collections.abc import Mapping

from trainer_hooks.frameworks.init_hooks import add_init_hook
from trainer_hooks.frameworks.options.rules import CELLS
from trainer_hooks.frameworks.options.zero_advantages import skip_obstacles, trainer_functions
from trainer_hooks.frameworks.settings import Settings, option
from trainer_hooks.samples.zero_advantages import LEAN, OF_TRAINED

#: One in so many rollouts is complete. It must stay below `limits.MEMORY`, so that the hang timeouts remember one.
COMPLETE_EVERY = 10
#: A launch's first rollouts compile kernels. The one after them is complete too, so that the gain can be measured early.
WARM_UP_ROLLOUTS = 3
#: The functions of these options get neither the reference model's logprobs nor the batch.
_BLIND_TO_REFERENCE = ("--custom-tis-function-path", "--custom-pg-loss-reducer-function-path")
_FLAG = re.compile(r"--[\w-]+")


class Work(enum.Enum):
    """The trainer's work that may have no effect on the gradient."""

    REFERENCE = "the reference pass"
    OLD_LOGPROBS = "the old-logprob pass"
    ZEROS = "the samples whose advantage is zero"


#: For each pass, the best-known metric that a rollout without it lacks.
_LEFT_OUT = {Work.REFERENCE: "train/kl_loss", Work.OLD_LOGPROBS: "train/ppo_kl"}

#: Each kind of work that a run has, with the options that need it. Lean rollouts omit the work that no option needs.
type Needs = Mapping[Work, list[str]]


def is_lean(rollout_id: int, first_rollout_id: int) -> bool:
    """Return whether a rollout is lean, given the first rollout that the policy trains in this launch."""
    position = rollout_id - first_rollout_id
    return position % COMPLETE_EVERY != 0 and position != WARM_UP_ROLLOUTS


def omitted(needs: Needs) -> list[Work]:
    """Return the work that lean rollouts omit."""
    return [work for work, options in needs.items() if not options]


def needs_of(framework: str, args: Namespace) -> Needs:
    """Return the `Needs` of a run, given the options of its policy."""
    needs = {}
    if option(args, "compute_advantages_and_returns"):
        if args.use_kl_loss or args.kl_coef:
            needs[Work.REFERENCE] = _needing_reference(args)
        if _has_old_logprob_pass(framework, args):
            needs[Work.OLD_LOGPROBS] = _needing_old_logprobs(framework, args)
    if not option(args, "skip_zero_advantages"):
        needs[Work.ZEROS] = _needing_zeros(args)
    everything = _needing_everything(args)
    return {work: everything or options for work, options in needs.items()}


def _given(flags: Mapping[str, object]) -> list[str]:
    return [flag for flag, is_given in flags.items() if is_given]


def _needing_everything(args: Namespace) -> list[str]:
    independent_replicas = "--ft-components train" if "train" in (option(args, "ft_components") or ()) else "--indep-dp"
    has_delayed_scaling = option(args, "fp8") and option(args, "fp8_recipe") == "delayed"
    return _given(
        {
            "--fp8-format with the delayed recipe": has_delayed_scaling,  # Every forward pass moves the scales.
            "--qk-clip": option(args, "qk_clip"),  # Every forward pass records its attention logits.
            # --dump-details implies this option, but Miles' dashboard reads its dumps without the logprobs too.
            "--save-debug-train-data": option(args, "save_debug_train_data") and not option(args, "dump_details"),
            "--ci-test": option(args, "ci_test"),
            independent_replicas: option(args, "indep_dp"),  # Miles' own replacements could disagree about a rollout.
            "--train-backend": option(args, "train_backend") not in (None, "megatron"),
        }
    )


def _needing_zeros(args: Namespace) -> list[str]:
    if option(args, "num_trainer_cells") is None:
        return [f"the missing {CELLS}"]
    # Miles' dashboard takes each sample's reward from the trainer's dump.
    dumps = _given({"--dump-details": option(args, "dump_details")})
    return [obstacle.option for obstacle in skip_obstacles(args)] + dumps


def _needing_reference(args: Namespace) -> list[str]:
    readers = {
        "--kl-coef": args.kl_coef,
        "--kl-loss-coef": args.use_kl_loss and args.kl_loss_coef,
        "--loss-type": args.loss_type != "policy_loss",
    }
    return _given(readers) + [flag for flag in trainer_functions(args) if flag not in _BLIND_TO_REFERENCE]


def _has_old_logprob_pass(framework: str, args: Namespace) -> bool:
    if args.use_rollout_logprobs and not args.get_mismatch_metrics:
        return False
    if framework == "slime":
        return bool(_against_slimes_reuse(args))
    return not option(args, "skip_actor_forward_only")


def _against_slimes_reuse(args: Namespace) -> list[str]:
    """Return the options with which slime does not reuse the training pass's logprobs on its own."""
    steps = args.rollout_batch_size * args.n_samples_per_prompt // args.global_batch_size
    return _given(
        {
            "--num-steps-per-rollout" if option(args, "num_steps_per_rollout") else "--global-batch-size": steps > 1,
            "--loss-type": args.loss_type != "policy_loss",
            "--kl-coef": args.kl_coef,
            "--get-mismatch-metrics": args.get_mismatch_metrics,
            f"--advantage-estimator {args.advantage_estimator}": args.advantage_estimator in ("ppo", "gspo"),
            "--keep-old-actor": args.keep_old_actor,
            "--use-opd": option(args, "use_opd"),
            "--use-routing-replay": args.use_routing_replay and not args.use_rollout_routing_replay,
        }
    )


def _needing_old_logprobs(framework: str, args: Namespace) -> list[str]:
    if framework == "slime":
        return _against_slimes_reuse(args)
    arguments = importlib.import_module("miles.utils.arguments")
    if not hasattr(arguments, "validate_skip_actor_forward_only"):
        return ["this version of Miles"]
    if not __debug__:  # Miles' check consists of assertions.
        return ["PYTHONOPTIMIZE"]
    flags = list(trainer_functions(args))
    try:
        arguments.validate_skip_actor_forward_only(args)
    except (AssertionError, AttributeError) as error:  # It reads options that only Miles' fork of Megatron has.
        # An assertion names --skip-actor-forward-only, and then the obstacles.
        flags += _FLAG.findall(str(error))[1:] or [f"Miles' check ({error})"]
    return list(dict.fromkeys(flags))


def describe(needs: Needs) -> str:
    """Return the sentences that tell the user what lean rollouts omit, and why they keep the rest."""
    sentences = [f"{LEAN} omits nothing in this run."]
    if omitted_work := _listed([work.value for work in omitted(needs)]):
        sentences = [f"{LEAN} omits {omitted_work} in {COMPLETE_EVERY - 1} of {COMPLETE_EVERY} rollouts."]
    return " ".join(filter(None, [*sentences, describe_kept(needs)]))


def describe_metrics(needs: Needs) -> str:
    """Return the sentences on the metrics that lean rollouts lack or rename, or "" if there are none."""
    sentences = []
    if examples := [_LEFT_OUT[work] for work in omitted(needs) if work in _LEFT_OUT]:
        sentences.append(f"Only complete rollouts log the metrics of an omitted pass, such as {_listed(examples)}.")
    if Work.ZEROS in omitted(needs):
        sentences.append(
            f"If a rollout omits samples, its means over tokens get the suffix {OF_TRAINED}, as in "
            f"train/entropy_loss{OF_TRAINED} and train/train_rollout_logprob_abs_diff{OF_TRAINED}."
        )
    return " ".join(sentences)


def describe_kept(needs: Needs) -> str:
    """Return the sentences that say why lean rollouts keep some work, or "" if they keep none."""
    return " ".join(f"It keeps {work.value} because of {_listed(flags)}." for work, flags in needs.items() if flags)


def _listed(names: list[str]) -> str:
    return " and ".join(filter(None, [", ".join(names[:-1]), *names[-1:]]))


def use_lean_steps(framework: str, args: Namespace) -> None:
    """In a training step that may omit work, add the init hook of --lean-steps and --skip-zero-advantages."""
    Settings(args).supports_lean_steps = True  # The hint of a run without the option reads this too.
    if not (args.lean_steps or args.skip_zero_advantages) or option(args, "debug_rollout_only"):
        return
    add_init_hook(framework, args, "trainer_hooks.frameworks.rank.lean_steps.install")
