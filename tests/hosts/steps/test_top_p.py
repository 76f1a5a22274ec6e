"""Top-p training in slime's own train.py, with speculative decoding: the trainer replays each token's nucleus."""

import pytest
import torch
from framework_runs import LIMIT_S, PLAIN_PYTHON, running

pytestmark = pytest.mark.only("slime")


@pytest.mark.timeout(LIMIT_S + 60)
def test_trainer_and_rollouts_agree_on_renormalized_logprobs(tmp_path):
    log = tmp_path / "log"
    options = f"""--rollout-top-p 0.7 --rollout-temperature 0.8 --num-rollout 2 --rollout-python {PLAIN_PYTHON}
        --rollout-num-gpus 1 --rollout-request-timeout 600 --save-debug-train-data {tmp_path}/trained/{{rollout_id}}.pt
        --sglang-speculative-algorithm NGRAM --sglang-speculative-num-draft-tokens 3 --rollout-sampling-noise gumbel
        --save-debug-rollout-data {tmp_path}/sampled/{{rollout_id}}.pt"""
    with running(tmp_path / "job", log, *options.split()) as run:
        assert run.wait(LIMIT_S) == 0, log.read_text()[-4000:]
    for rollout in range(2):
        sampled, trained = (
            torch.load(tmp_path / kind / f"{rollout}.pt", weights_only=False)["samples"]
            for kind in ("sampled", "trained")
        )
        assert rollout or sum(sample["spec_info"]["spec_draft_token_num"] for sample in sampled) > 0
        for sample in sampled:
            ids, offsets = sample["rollout_top_p_token_ids"], sample["rollout_top_p_token_offsets"]
            for i, token in enumerate(sample["tokens"][-sample["response_length"] :]):
                assert token in ids[offsets[i] : offsets[i + 1]]
        # Without renormalization the two would differ by about -log(0.7) = 0.36.
        difference = torch.cat([sample["log_probs"] - sample["rollout_log_probs"] for sample in trained]).abs()
        print(f"rollout {rollout}: the logprobs of {len(difference)} tokens differ by at most {difference.max():.2g}")
        assert len(trained) == 16 and difference.max() < 1e-4
