"""What a case with SGLang's separate draft model must show: weight updates change the policy, and leave the draft model."""

import zlib

import httpx

_TIMEOUT_S = 60
#: Two updates with trained weights lie between so many rollouts.
_FEWEST_ROLLOUTS = 3


def log_checksums(rollout_id, args, *_):
    """For slime's --custom-rollout-log-function-path, print each server's checksums of its two models."""
    with httpx.Client(timeout=_TIMEOUT_S, trust_env=False) as client:
        router = f"http://{args.sglang_router_ip}:{args.sglang_router_port}"
        for worker in client.get(f"{router}/workers").raise_for_status().json()["workers"]:
            reply = client.post(f"{worker['url']}/weights_checker", json={"action": "checksum"}).raise_for_status()
            print(f"weights {rollout_id}: {by_model(reply.json()['ranks'][0]['checksums'])}", flush=True)
    return False


def by_model(checksums):
    """Join SGLang's checksums of single tensors into one number for each model that it has."""
    joined = {}
    for name, checksum in sorted(checksums.items()):
        model = "draft" if name.startswith("draft.") else "policy"
        joined[model] = zlib.crc32(checksum.encode(), joined.get(model, 0))
    return joined


def check_draft_model(outcome, run):
    logged = outcome.figures["checksums"] = list(run.logged("weights"))
    rollouts = {rollout for rollout, _ in logged}
    drafts, policies = ({checksums.get(model) for _, checksums in logged} for model in ("draft", "policy"))
    if len(drafts) != 1 or None in drafts:
        outcome.problems.append(f"the draft model should keep its weights, but its checksums are {drafts}")
    if not len(policies) == len(rollouts) >= _FEWEST_ROLLOUTS:
        outcome.problems.append(f"each rollout should have a new policy, but {rollouts} have the checksums {policies}")
