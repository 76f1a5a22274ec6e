"""In slime and Miles, the control API lists the servers and the speed of the latest rollout."""

from types import SimpleNamespace

import httpx
import ray

from trainer_hooks import run_base
from trainer_hooks.frameworks.driver.run import Run
from trainer_hooks.frameworks.generation_time import GenerationTimer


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
    timer = GenerationTimer(0)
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
