"""`gated_delta` without a ring, as earlier releases called it."""

from types import SimpleNamespace

import torch
from recurrent_layers import LAYERS, random_weights


def test_each_call_writes_the_states_unless_it_has_no_target():
    from megatron_rollout.kernels.gated_delta import gated_delta

    torch.manual_seed(0)
    sizes = LAYERS["delta-odd"]
    weights, text = random_weights(sizes, torch.float32), torch.randn(12, sizes.width)
    weights.config = SimpleNamespace(layernorm_epsilon=1e-5)
    history = torch.full((4, sizes.window - 1, sizes.channels), torch.nan).cuda()
    states = torch.full((4, *sizes.state_shape(1)), torch.nan).cuda()

    def step(tokens, source, target, snapshot=0, after=0):
        plan = dict(state_requests=[0, len(tokens), source, target, snapshot, after], request_count=[1])
        plan["token_rows"] = [0] * len(tokens)
        plan = {name: torch.tensor(array).int().cuda() for name, array in plan.items()}
        return gated_delta(weights, tokens.cuda(), history, states, plan, 1).cpu()

    expected = step(text, -1, 2, snapshot=3, after=6)
    outputs = [step(text[:5], -1, 0), step(text[5:6], 0, 0, snapshot=1, after=1)]
    step(torch.randn(3, sizes.width), 0, -1)  # This verifies draft tokens.
    outputs.append(step(text[6:], 0, 0))
    torch.testing.assert_close(torch.cat(outputs), expected)
    for tensor in (history.cpu(), states.cpu()):
        torch.testing.assert_close(tensor[:2], tensor[2:])
