"""What --skip-zero-advantages accepts in slime and Miles, and which samples it finds."""

from argparse import Namespace
from types import SimpleNamespace

import pytest

from trainer_hooks.events.log import EventLog
from trainer_hooks.frameworks.driver.skipping import _rounded_zeros, zero_advantage_rows, zero_share
from trainer_hooks.frameworks.driver.tracking import RunTracker
from trainer_hooks.frameworks.options.zero_advantages import model_skip_obstacles, skip_obstacles, skip_problems
from trainer_hooks.frameworks.rank.tracking import RankTracker
from trainer_hooks.frameworks.seam.settings import Settings
from trainer_hooks.samples.zero_advantages import SHARE, SKIP

PLAIN = dict(num_trainer_cells=1, advantage_estimator="grpo", loss_type="policy_loss", n_samples_per_prompt=2)
PLAIN |= dict(use_kl_loss=True, kl_loss_coef=0.0, kl_coef=0.0)


def options(**given):
    return Namespace(**PLAIN | given)


@pytest.mark.parametrize(
    "given",
    [
        {},
        dict(custom_generate_function_path="agent.generate", custom_reward_post_process_path="agent.normalize"),
        dict(custom_tis_function_path="slime.backends.megatron_utils.loss.icepop_function"),
        dict(use_kl_loss=False, kl_loss_coef=0.1, opd_kl_coef=1.0, format_coef=0.2),
        dict(moe_router_enable_expert_bias=True, moe_router_bias_update_rate=0.0, moe_aux_loss_coeff=0.0),
        dict(moe_router_load_balancing_type="none", moe_aux_loss_coeff=0.001),  # A bridge leaves the model's own.
        dict(fp8=None, fp8_recipe="delayed"),
    ],
)
def test_what_has_no_effect_on_those_samples_is_accepted(given):
    assert skip_problems(options(**given)) == []


@pytest.mark.parametrize(
    ("given", "named"),
    [
        (dict(num_trainer_cells=None), "it needs --num-trainer-cells"),
        (dict(kl_loss_coef=0.001), "--kl-loss-coef 0.001"),
        (dict(moe_z_loss_coeff=0.01), "--moe-z-loss-coeff 0.01"),
        (dict(custom_tis_function_path="mine.vanilla_tis_function"), "--custom-tis-function-path mine."),
        (dict(rollout_data_postprocess_path="mine.change"), "--rollout-data-postprocess-path mine.change"),
        # No release has these three.
        (dict(custom_gradient_hook_path="mine.hook"), "--custom-gradient-hook-path mine.hook"),
        (dict(novelty_loss_coef=0.5), "--novelty-loss-coef 0.5"),
        (dict(advantage_estimator="other"), "--advantage-estimator other"),
    ],
)
def test_everything_else_is_named_in_one_line(given, named):
    (problem,) = skip_problems(options(**given))
    assert problem.startswith(named)


def test_the_scripts_own_hook_is_judged_where_the_launcher_has_replaced_it():
    args = options(custom_megatron_init_path="trainer_hooks.frameworks.seam.init_hooks.run_init_hooks")
    assert skip_problems(args) == []
    Settings(args).given_megatron_init_path = "mine.init"
    assert [problem.partition(":")[0] for problem in skip_problems(args)] == ["--custom-megatron-init-path mine.init"]


def test_a_value_that_the_bridge_has_set_is_not_blamed_on_its_option():
    args = options(moe_router_enable_expert_bias=True, moe_router_bias_update_rate=0.0, entropy_coef=0.1)
    of_option, *of_bridge = model_skip_obstacles(args, Namespace(moe_router_bias_update_rate=1e-3, dsa_loss_coeff=0.1))
    assert [of_option] == skip_obstacles(args)
    assert [obstacle.option for obstacle in of_bridge] == ["--moe-router-enable-expert-bias", "--dsa-loss-coeff"]
    for message in map(str, of_bridge):
        assert message.endswith(f"leave out {SKIP}") and "bridge" in message and "; set " not in message


def test_a_model_that_ignores_the_loss_by_token_needs_its_samples():
    (obstacle,) = model_skip_obstacles(
        options(calculate_per_token_loss=True), Namespace(calculate_per_token_loss=False)
    )
    assert str(obstacle).startswith("--calculate-per-token-loss: this model averages")


def test_mtp_layers_are_rejected_wherever_they_have_a_loss(monkeypatch):
    assert [problem.partition(":")[0] for problem in skip_problems(options(mtp_num_layers=1))] == ["--mtp-num-layers"]
    monkeypatch.setattr("megatron.core.models.gpt.GPTModel._postprocess", lambda self, mtp_kwargs: None)
    assert skip_problems(options(mtp_num_layers=1)) == [], "the frameworks' Megatron needs labels for that loss"
    assert len(skip_problems(options(mtp_num_layers=1, enable_mtp_training=True))) == 1


def test_only_numbers_of_a_group_estimator_are_taken_for_advantages():
    batch = dict(rollout_ids=[0, 1, 2, 2, 3], rewards=[0.0, 1e-9, 0.0, 0.5, [0.0]], raw_reward=[{"a": 1}, 1, 1, 1, 1])
    assert zero_advantage_rows(options(), batch) == {0}
    assert zero_advantage_rows(options(), batch | {"raw_reward": []}) == {0}
    assert zero_advantage_rows(options(advantage_estimator="ppo"), batch) == set()
    assert zero_advantage_rows(options(loss_type="sft_loss"), batch) == set()


def test_the_share_counts_rounding_errors_only_with_the_option_that_skips_them():
    error = _rounded_zeros(0.1, 8)[2]
    batch = dict(rollout_ids=range(16), tokens=[range(3)] * 8 + [range(9)] * 8)
    batch |= dict(raw_reward=[1.0] * 8 + [0.1] * 8, rewards=[0.0] * 8 + [error] * 8)
    for given, share in ((dict(), 0.25), (dict(lean_steps=True), 0.25), (dict(skip_zero_advantages=True), 1.0)):
        assert zero_share(options(n_samples_per_prompt=8, **given), batch) == share


def test_the_frameworks_times_reach_the_driver_and_the_share_reaches_the_trackers(tmp_path):
    sent = []
    rank = RankTracker(lambda args, metrics, key: sent.append(metrics))
    rank.record(0, {"train/loss": 1.0}, "train/step")
    times = dict(step=9, train=4.5, ref_log_probs=1, actor_train=3, sleep=0.5, wake_up=0.25)
    rank.record(0, {f"perf/{name}_time": seconds for name, seconds in times.items()}, "rollout/step")
    actor = SimpleNamespace(exchange_metrics=SimpleNamespace(remote=lambda *given: rank.exchange(None, *given)))
    cell = SimpleNamespace(index=0)
    group = SimpleNamespace(role="actor", live=[cell], timeouts=SimpleNamespace(progress_s=1))
    group.by_cell = lambda cells, call, limit: ({0: [call(cell, actor)]}, {})
    with EventLog(tmp_path / "events.jsonl") as log:
        tracker = RunTracker(log)
        log.append("generation_ended", rollout_id=0, evaluation=False, seconds=4.0, at=0.0)
        log.append("accepted", rollout_id=0, samples=[], roles=["actor"], zero_advantage_share=0.25)
        tracker.report(group, 0)
    assert tracker.step_times() == (9, 4, 4, 1, 0, 0.75, 4.5) and [metrics[SHARE] for metrics in sent] == [0.25]
