"""A resume is refused if Megatron's own scheduler would take a step at a rate of 0 that the user has not asked for."""

from types import SimpleNamespace

from hypothesis import given, settings
from hypothesis import strategies as st
from megatron.core.optimizer_param_scheduler import OptimizerParamScheduler

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.runs.schedule import check_schedule

commands = st.builds(
    SimpleNamespace,
    rollouts=st.integers(1, 8),
    steps_per_rollout=st.integers(1, 3),
    batch=st.sampled_from([1, 2, 4]),
    style=st.sampled_from(["constant", "linear", "cosine"]),
    typed_steps=st.none() | st.integers(1, 16),
)


def train(command, rollouts, saved=None):
    """Return the rate of each step in `rollouts`, and the scheduler's state after them."""
    decay_end = (command.typed_steps or command.rollouts * command.steps_per_rollout) * command.batch
    optimizer = SimpleNamespace(param_groups=[{}])
    scheduler = OptimizerParamScheduler(
        optimizer, 0, 1, 0, 0, decay_end, command.style, 0, 0, 1, "constant", False, True
    )
    if saved:
        scheduler.load_state_dict(saved)
    rates = []
    for _ in range(rollouts * command.steps_per_rollout):
        rates.append(optimizer.param_groups[0]["lr"])
        scheduler.step(command.batch)
    return rates, scheduler.state_dict()


def refusal(command, rollouts, saved):
    try:
        check_schedule(
            saved,
            style=command.style,
            decay_end=train(command, 0)[1]["lr_decay_steps"],
            is_typed=command.typed_steps is not None,
            remaining=rollouts * command.steps_per_rollout * command.batch,
            step=command.batch,
        )
    except ConfigError as error:
        return str(error)
    return ""


@settings(max_examples=500)
@given(commands, commands, st.data())
def test_only_a_typed_schedule_trains_at_a_rate_of_zero(first, second, data):
    trained = data.draw(st.integers(1, first.rollouts))
    earlier_rates, saved = train(first, trained)
    assert not refusal(first, first.rollouts - trained, saved)
    second.rollouts += trained - 1
    remaining = second.rollouts - trained
    rates, state = train(second, remaining, saved)
    message = refusal(second, remaining, saved)
    if second.typed_steps is None:
        assert bool(message) == (0 in rates)
    elif any(rates) or not rates or 0 in earlier_rates:
        assert not message
    elif first.style == "constant" or saved["num_steps"] < saved["lr_decay_steps"]:
        assert message  # The run would go from a healthy rate to 0 for all of its steps.
    elif state["lr_decay_steps"] == saved["lr_decay_steps"]:
        assert not message
    if message:
        second.typed_steps = int(message.split()[-1])
        assert not refusal(second, remaining, saved)
        assert all(train(second, remaining, saved)[0])
        assert train(second, remaining + 2, saved)[0][-1] == 0
