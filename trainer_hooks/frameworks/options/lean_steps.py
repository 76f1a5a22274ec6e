"""Decide which work `--lean-steps` omits in a run, and in which rollouts.

The option rejects no script: work that another option needs is kept. `rank/lean_steps.py` omits the reference pass, and
`driver/skipping.py` the samples. A framework that can omit work itself does so in every rollout, and only gets its switches.
"""

from __future__ import annotations

import enum
from argparse import Namespace
from collections.abc import Mapping

from trainer_hooks.frameworks.options.rules import CELLS
from trainer_hooks.frameworks.options.zero_advantages import skip_obstacles, trainer_functions
from trainer_hooks.frameworks.seam.adapter import adapter
from trainer_hooks.frameworks.seam.init_hooks import add_init_hook
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.settings import Settings
from trainer_hooks.samples.zero_advantages import LEAN, OF_TRAINED

#: One in so many rollouts is complete. It must stay below `limits.MEMORY`, so that the hang timeouts remember one.
COMPLETE_EVERY = 10
#: A launch's first rollouts compile kernels. The one after them is complete too, so that the gain can be measured early.
WARM_UP_ROLLOUTS = 3
#: The functions of these options get neither the reference model's logprobs nor the batch.
_BLIND_TO_REFERENCE = ("--custom-tis-function-path", "--custom-pg-loss-reducer-function-path")
#: The framework's decision to omit the samples whose advantage is zero.
OMITS_ZEROS = "zero_advantage_has_no_gradient"


class Work(enum.Enum):
    """The trainer's work that may have no effect on the gradient."""

    REFERENCE = "the reference pass"
    ZEROS = "the samples whose advantage is zero"


#: Each kind of work that a run has, with the options that need it. Lean rollouts omit the work that no option needs.
type Needs = Mapping[Work, list[str]]


def is_lean(rollout_id: int, first_rollout_id: int) -> bool:
    """Return whether a rollout is lean, given the first rollout that the policy trains in this launch."""
    position = rollout_id - first_rollout_id
    return position % COMPLETE_EVERY != 0 and position != WARM_UP_ROLLOUTS


def omitted(needs: Needs) -> list[Work]:
    """Return the work that lean rollouts omit."""
    return [work for work, options in needs.items() if not options]


def needs_of(args: Namespace) -> Needs:
    """Return the `Needs` of a run, given the options of its policy."""
    needs = {}
    if view(args).compute_advantages_and_returns and (view(args).use_kl_loss or view(args).kl_coef):
        needs[Work.REFERENCE] = _needing_reference(args)
    if not (view(args).skip_zero_advantages or adapter().omits_zero_advantages):
        needs[Work.ZEROS] = _needing_zeros(args)
    everything = _needing_everything(args)
    return {work: everything or options for work, options in needs.items()}


def lean_switches(args: Namespace) -> list[str]:
    """Return the framework's switches for omitting work that it has left off only for reasons that do not hold here.

    Those reasons are a model provider that we have read, and a KL loss whose coefficient is 0.
    """
    without_reasons: dict[str, object] = {}
    if view(args).custom_model_provider_path and "--custom-model-provider-path" not in trainer_functions(args):
        without_reasons["custom_model_provider_path"] = None
    if Work.REFERENCE in omitted(needs_of(args)):
        without_reasons["use_kl_loss"] = False
    if not without_reasons or _needing_everything(args):
        return []
    switches = adapter().omission_switches(Namespace(**vars(args) | without_reasons))
    return [name for name in switches if not view(args)[name]]


def _given_flags(flags: Mapping[str, object]) -> list[str]:
    """Return the keys whose values are true."""
    return [flag for flag, is_given in flags.items() if is_given]


def _needing_everything(args: Namespace) -> list[str]:
    options = view(args)
    independent_replicas = "--ft-components train" if "train" in (options.ft_components or ()) else "--indep-dp"
    has_delayed_scaling = options.fp8 and options.fp8_recipe == "delayed"
    return _given_flags(
        {
            "--fp8-format with the delayed recipe": has_delayed_scaling,  # Every forward pass moves the scales.
            "--qk-clip": options.qk_clip,  # Every forward pass records its attention logits.
            # --dump-details implies this option, but Miles' dashboard reads its dumps without the logprobs too.
            "--save-debug-train-data": options.save_debug_train_data and not options.dump_details,
            "--ci-test": options.ci_test,
            independent_replicas: options.indep_dp,  # Miles' own replacements could disagree about a rollout.
            "--train-backend": options.train_backend not in (None, "megatron"),
        }
    )


def _needing_zeros(args: Namespace) -> list[str]:
    if view(args).num_trainer_cells is None:
        return [f"the missing {CELLS}"]
    # Miles' dashboard takes each sample's reward from the trainer's dump.
    dumps = _given_flags({"--dump-details": view(args).dump_details})
    return [obstacle.option for obstacle in skip_obstacles(args)] + dumps


def _needing_reference(args: Namespace) -> list[str]:
    options = view(args)
    readers = {
        "--kl-coef": options.kl_coef,
        "--kl-loss-coef": options.use_kl_loss and options.kl_loss_coef,
        "--loss-type": options.loss_type != "policy_loss",
    }
    return _given_flags(readers) + [flag for flag in trainer_functions(args) if flag not in _BLIND_TO_REFERENCE]


def describe(needs: Needs) -> str:
    """Return the sentences that tell the user what lean rollouts omit, and why they keep the rest."""
    listed = _listed([work.value for work in omitted(needs)])
    what = f"{listed} in {COMPLETE_EVERY - 1} of {COMPLETE_EVERY} rollouts" if listed else "nothing in this run"
    return f"{LEAN} omits {what}. {describe_kept(needs)}".rstrip()


def describe_framework(args: Namespace) -> str:
    """Return the sentences on what the framework's switches omit and keep, or "" if it has none."""
    options = view(args)
    if not (adapter().omits_zero_advantages and options.compute_advantages_and_returns):
        return ""
    takes_rollout_logprobs = options.use_rollout_logprobs and not options.get_mismatch_metrics
    is_omitted = {
        "the old-logprob pass": options.skip_actor_forward_only or takes_rollout_logprobs,
        Work.ZEROS.value: options.zero_advantage_has_no_gradient,
    }
    omits, keeps = (_listed([work for work in is_omitted if bool(is_omitted[work]) is kind]) for kind in (True, False))
    sentences = [omits and f"The framework omits {omits} in every rollout.", keeps and f"The framework keeps {keeps}."]
    return " ".join(filter(None, sentences))


def describe_metrics(needs: Needs) -> str:
    """Return the sentences on the metrics that lean rollouts lack or rename, or "" if there are none."""
    sentences = []
    if Work.REFERENCE in omitted(needs):
        sentences.append("Only complete rollouts log the metrics of an omitted pass, such as train/kl_loss.")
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


def use_lean_steps(args: Namespace) -> None:
    """In a training step that may omit work, add the init hook of --lean-steps and --skip-zero-advantages."""
    Settings(args).supports_lean_steps = True  # The hint of a run without the option reads this too.
    if not (args.lean_steps or args.skip_zero_advantages) or view(args).debug_rollout_only:
        return
    if args.lean_steps:
        Settings(args).lean_switches = switches = tuple(lean_switches(args))
        vars(args).update(dict.fromkeys(switches, True))
    add_init_hook(args, "trainer_hooks.frameworks.rank.lean_steps.install")
