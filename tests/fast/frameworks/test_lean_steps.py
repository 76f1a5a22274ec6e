"""What --lean-steps omits with which options, in which rollouts, and what it says. tests/hosts compares the weights."""

from argparse import Namespace

import pytest
from fake_framework import MILES

from trainer_hooks.cells.supervision.limits import MEMORY
from trainer_hooks.frameworks.batches.cell_data import CellData, Skipped
from trainer_hooks.frameworks.driver import skipping
from trainer_hooks.frameworks.driver.skipping import IS_LEAN, Omissions
from trainer_hooks.frameworks.options.lean_steps import (
    COMPLETE_EVERY,
    Work,
    describe,
    describe_metrics,
    needs_of,
    use_lean_steps,
)
from trainer_hooks.frameworks.options.zero_advantages import Obstacle
from trainer_hooks.frameworks.seam.adapter import use_adapter
from trainer_hooks.frameworks.seam.init_hooks import expose_to_patches
from trainer_hooks.frameworks.seam.settings import Settings
from trainer_hooks.samples.zero_advantages import named_of_trained

REFERENCE, ZEROS = Work
STOCK = dict(lean_steps=True, skip_zero_advantages=False, num_trainer_cells=1, compute_advantages_and_returns=True)
STOCK |= dict(advantage_estimator="grpo", loss_type="policy_loss", use_kl_loss=True, kl_loss_coef=0.0, kl_coef=0.0)
STOCK |= dict(rollout_batch_size=1, n_samples_per_prompt=8, global_batch_size=8, keep_old_actor=False)
STOCK |= dict.fromkeys(("use_rollout_logprobs", "get_mismatch_metrics", "use_routing_replay"), False)
STOCK |= dict.fromkeys(("num_steps_per_rollout", "use_opd", "skip_actor_forward_only", "use_rollout_routing_replay"))


def options(**given):
    return Namespace(**STOCK | given)


@pytest.mark.parametrize(
    ("given", "needs"),
    [
        ({}, {REFERENCE: [], ZEROS: []}),
        (dict(use_kl_loss=False, kl_loss_coef=0.1), {ZEROS: []}),
        (dict(kl_loss_coef=0.1), {REFERENCE: ["--kl-loss-coef"], ZEROS: ["--kl-loss-coef"]}),
        (dict(use_kl_loss=False, kl_coef=0.1), dict.fromkeys(Work, ["--kl-coef"])),
        (dict(entropy_coef=0.1), {REFERENCE: [], ZEROS: ["--entropy-coef"]}),
        (dict(global_batch_size=4), {REFERENCE: [], ZEROS: []}),
        (dict(dump_details="dumps", save_debug_train_data="dumps/0.pt"), {REFERENCE: [], ZEROS: ["--dump-details"]}),
        (dict(num_trainer_cells=None), {REFERENCE: [], ZEROS: ["the missing --num-trainer-cells"]}),
        (dict(skip_zero_advantages=True), {REFERENCE: []}),
        (dict(compute_advantages_and_returns=False, loss_type="sft_loss"), {ZEROS: ["--loss-type"]}),
        (dict(custom_rm_path="mine.reward"), {REFERENCE: [], ZEROS: []}),
        (dict(custom_tis_function_path="mine.tis"), {REFERENCE: [], ZEROS: ["--custom-tis-function-path"]}),
    ],
)
def test_work_is_kept_for_the_options_that_need_it(given, needs):
    assert needs_of(options(**given)) == needs


@pytest.mark.parametrize(
    ("given", "flag"),
    [
        (dict(fp8="e4m3", fp8_recipe="delayed"), "--fp8-format with the delayed recipe"),
        (dict(save_debug_train_data="dump.pt"), "--save-debug-train-data"),
        (dict(train_backend="fsdp"), "--train-backend"),
        (dict(indep_dp=True), "--indep-dp"),
        (dict(indep_dp=True, ft_components=["rollout", "train"]), "--ft-components train"),
        (dict(custom_advantage_function_path="mine.f"), "--custom-advantage-function-path"),
        (dict(rollout_data_postprocess_path="mine.f"), "--rollout-data-postprocess-path"),
        (dict(custom_hook_of_a_later_release_path="mine.f"), "--custom-hook-of-a-later-release-path"),
    ],
)
def test_some_options_keep_everything(given, flag):
    assert needs_of(options(**given)) == dict.fromkeys(Work, [flag])


def test_miles_omits_the_samples_itself():
    use_adapter(MILES)
    assert needs_of(options()) == {REFERENCE: []}


def test_the_launcher_says_what_it_omits_and_what_needs_the_rest():
    use_lean_steps(args := options())
    assert f"{describe(needs_of(args))} {describe_metrics(needs_of(args))}" == (
        "--lean-steps omits the reference pass and the samples whose advantage is zero in 9 of 10 rollouts. "
        "Only complete rollouts log the metrics of an omitted pass, such as train/kl_loss. "
        "If a rollout omits samples, its means over tokens get the suffix _of_trained, as in "
        "train/entropy_loss_of_trained and train/train_rollout_logprob_abs_diff_of_trained."
    )
    assert describe(needs_of(options(entropy_coef=0.1))).endswith("advantage is zero because of --entropy-coef.")
    assert needs_of(args)[REFERENCE] == [], "our own init hook is no custom function"


def test_nothing_changes_without_the_option_and_an_unknown_step_gets_no_hint(capsys):
    assert Omissions(args := options(lean_steps=False), "actor", list).omittable() == []
    use_lean_steps(args)
    assert capsys.readouterr().err == "" and Settings(args).init_hooks == ()


def test_skipping_alone_gets_the_hook_that_renames_its_means(capsys):
    use_lean_steps(args := options(lean_steps=False, skip_zero_advantages=True))
    assert capsys.readouterr().err == ""
    assert Settings(args).init_hooks == ("trainer_hooks.frameworks.rank.lean_steps.install",)


def marks(monkeypatch, rollouts, model_problems=(), role="actor", **given):
    """Return the rollouts that are not lean, and the rows that the others skip. Rows 8 to 15 have a rounding error."""
    monkeypatch.setattr(skipping, "without", lambda args, batch, steps, rows, timeout_s: batch | {"rows": rows})
    error = skipping._rounded_zeros(0.1, 8)[2]
    batch = dict(rollout_ids=range(16), raw_reward=[1.0] * 8 + [0.1] * 8, rewards=[0.0] * 8 + [error] * 8)
    use_lean_steps(args := options(**given))
    omissions = Omissions(args, role, lambda: list(model_problems))
    omissions.check_model()
    marked = {rollout: omissions.mark(rollout, batch, [range(16)], 1.0) for rollout in rollouts}
    complete = [rollout for rollout in rollouts if IS_LEAN not in marked[rollout]]
    return complete, [len(marked[rollout].get("rows", ())) for rollout in rollouts[:2]]


def test_the_fourth_and_every_tenth_rollout_of_a_launch_are_complete_and_the_others_skip_only_exact_zeros(monkeypatch):
    assert marks(monkeypatch, range(7, 30)) == ([7, 10, 17, 27], [0, 8])
    assert marks(monkeypatch, range(3), lean_steps=False) == marks(monkeypatch, range(3), role="critic")
    assert marks(monkeypatch, range(3), lean_steps=False) == ([0, 1, 2], [0, 0])
    assert marks(monkeypatch, range(3), skip_zero_advantages=True) == ([0], [16, 16])
    assert marks(monkeypatch, range(3), save_debug_train_data="dump.pt")[1] == [0, 0]
    assert COMPLETE_EVERY < MEMORY


def test_a_loss_that_only_the_model_shows_keeps_the_samples_with_a_warning(monkeypatch, caplog):
    assert marks(monkeypatch, range(3), [Obstacle("--moe-aux-loss-coeff", "a bridge sets this", 0.1)]) == ([0], [0, 0])
    (warning,) = caplog.messages
    assert "keeps the samples" in warning and warning.endswith("has --moe-aux-loss-coeff.")


def test_only_the_metrics_of_the_trained_samples_are_renamed():
    step = {"loss": 1.0, "pg_loss": 1.0, "entropy_loss": 2.0}
    assert named_of_trained(step, 0.5) == {"loss": 1.0, "pg_loss": 1.0, "entropy_loss_of_trained": 2.0}
    assert named_of_trained(step, 0.0) == {"loss": 1.0, "pg_loss": 1.0}
    skipped = Skipped([[0]], [1], [0.5], 2, 1)
    shard = CellData([], [], [], skipped=skipped, statistics={"rewards": 0.25, "unlogged": 1})
    log = {"rewards": (1, 1), "raw_reward": (1, 2), "pass@1": 0.5, "returns": (3.0, 2.0), "kl": (0, 1), "mine": (7, 1)}
    renamed = {"returns_of_trained": (3.0, 1.0), "kl_of_trained": (0, 1), "mine_of_trained": (7, 1)}
    assert shard.correct(log) == {"rewards": 0.25, "raw_reward": (1, 2), "pass@1": 0.5, **renamed}


def test_a_patch_of_a_method_reaches_the_subclass_that_ray_instantiates():
    import ray

    class Actor:
        def step(self):
            return "original"

    class CellActor(Actor):
        pass

    actor = ray.remote(CellActor).__ray_metadata__.modified_class()
    Actor.step = lambda self: "patched"
    assert actor.step() == "original"
    expose_to_patches(Actor, ["step"])
    assert actor.step() == "patched"
