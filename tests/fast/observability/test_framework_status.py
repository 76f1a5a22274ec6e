"""In slime and Miles, the control API lists the servers and the speed of the latest rollout."""

from types import SimpleNamespace

import httpx
import pytest
import ray
from fake_framework import SLIME

from trainer_hooks import run_base
from trainer_hooks.events.log import Event
from trainer_hooks.events.log_schema import check
from trainer_hooks.frameworks.driver.run import Run
from trainer_hooks.frameworks.metrics.server_status import ServerStatus
from trainer_hooks.frameworks.rollouts.eval_scores import keep_scores, take_scores
from trainer_hooks.frameworks.rollouts.generation_time import GenerationTimer
from trainer_hooks.frameworks.seam.settings import load_function


def sample(length, loss_mask):
    return SimpleNamespace(weight_versions=["1"], response_length=length, loss_mask=loss_mask)


def test_status_has_the_servers_and_a_request_for_one_leaves_the_trainer_cells_alone(tmp_path, monkeypatch):
    monkeypatch.setattr(run_base, "StoreServer", lambda host: None)
    monkeypatch.setattr(ray.util, "get_node_ip_address", lambda: "127.0.0.1")
    run = Run(str(tmp_path), 1, False, ())
    suspended = []
    quorum = {"quorum_id": 1, "members": []}
    run.groups["actor"] = SimpleNamespace(version=2, quorum=quorum, cells={}, suspend=suspended.append)
    options = dict(control_host="127.0.0.1", control_port=0, enable_fault_injection=False, num_rollout=3)
    run.start_control_api(SimpleNamespace(output_dir=tmp_path, **options))
    timer = GenerationTimer(SimpleNamespace(rollout_function_path=SLIME.rollout_functions[0]), 0)
    run.log.append("refit", version=2, trainer_cell=0, rollout_cell=0, ok=True)
    run.log.append("generation_began", **timer.began(servers=3))
    for cell in (1, 2):
        run.log.append("cell_dead", side="rollout", cell=cell, incarnation=0, cause="it exited")
    run.log.append("cell_restarted", side="rollout", cell=2, incarnation=1)
    groups = [[sample(5, None), sample(4, [1, 0, 0, 1])], [sample(3, [1, 1, 1])]]
    run.log.append("generation_ended", **timer.ended(groups) | {"seconds": 2.0})
    try:
        with httpx.Client(base_url=run.steering.url, trust_env=False) as client:
            status = client.get("/status").json()
            metrics = client.get("/metrics").text
            headers = {"authorization": f"Bearer {run.steering.token}"}
            refusal = client.patch("/cells/rollout/0", json={"action": "suspend"}, headers=headers)
    finally:
        run.close()
        run.log.close()
    assert status["tokens_per_s"] == 5.0, "the tokens of tools do not count"
    assert status["rollout"] == [
        {"cell": 0, "state": "ready", "incarnation": 0, "cause": "", "version": 2, "pair": 0},
        {"cell": 1, "state": "dead", "incarnation": 0, "cause": "it exited", "version": None, "pair": None},
        {"cell": 2, "state": "ready", "incarnation": 1, "cause": "it exited", "version": None, "pair": None},
    ]
    assert 'trainer_hooks_cell_state{cell="1",side="rollout",state="dead"} 1.0' in metrics
    assert (refusal.status_code, suspended) == (409, [])


@pytest.mark.parametrize(
    ("options", "has_speed"),
    [
        ({}, True),
        ({"rollout_function_path": "ours.ahead", "max_rollouts_ahead": 2}, True),
        ({"rollout_function_path": "miles.rollout.fully_async_rollout.FullyAsyncRolloutFn"}, False),
        ({"load_debug_rollout_data": "0.pt"}, False),
    ],
)
def test_a_call_gives_the_servers_speed_only_if_it_has_generated_its_samples(options, has_speed):
    args = SimpleNamespace(**{"rollout_function_path": SLIME.rollout_functions[0]} | options)
    fields = GenerationTimer(args, 0).ended([sample(5, None)])
    status = ServerStatus()
    status.see(Event(0, 0.0, "generation_ended", fields))
    assert (status.tokens_per_s is not None) == has_speed and "tokens_per_step" not in fields


def test_the_tokens_per_step_count_the_accepted_drafts_of_all_samples():
    samples = [sample(9, None), sample(3, None), sample(4, None)]
    samples[0].spec_info = SimpleNamespace(spec_verify_ct=5, spec_accept_token_num=4)
    samples[1].spec_info = SimpleNamespace(spec_verify_ct=3, spec_accept_token_num=0)
    fields = GenerationTimer(SimpleNamespace(), 0).ended(samples)
    check("generation_ended", fields)
    assert fields["tokens_per_step"] == 1.5


def users_hook(rollout_id, args, datasets, metrics):
    return metrics["replaces_logging"]


@pytest.mark.parametrize(("given", "replaces_logging"), [(None, False), (f"{__name__}.users_hook", True)])
@pytest.mark.parametrize(
    ("rewards", "fields"),
    [([1, 0.0, None, True], {"scores": {"aime": 0.5}}), ([], {}), ([float("nan")], {}), ([{"accuracy": 1}], {})],
)
def test_evaluation_scores_are_kept_and_the_scripts_hook_still_decides(given, replaces_logging, rewards, fields):
    args = SimpleNamespace(custom_eval_rollout_log_function_path=given)
    keep_scores(args)
    keep_scores(args)  # A restarted manager may get the changed options.
    hook = load_function(args.custom_eval_rollout_log_function_path)
    assert hook(3, args, {"aime": {"rewards": rewards}}, {"replaces_logging": True}) is replaces_logging
    assert take_scores(3) == fields and take_scores(3) == {}
    check("generation_ended", GenerationTimer(args, 3, evaluation=True).ended() | fields)
