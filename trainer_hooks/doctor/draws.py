"""Check a server's sampling by repeating it on the CPU with the same seeds. Correct logprobs do not prove correct sampling.

With top-k, the top logprobs that the server reports contain everything that the sampled token depends on.
"""

from __future__ import annotations

from collections.abc import Mapping

import torch

from megatron_rollout.engine.sampler.sampler import apply_top_k_top_p, gumbel_noise, uniform
from trainer_hooks.doctor.server import Response

_TOP_K = 16
#: This many top logprobs are requested, because several tokens may tie with the last one that top-k keeps.
REPORTED = 3 * _TOP_K
#: A `min_p` this small removes nothing. As in SGLang, it makes `top_p` a fraction of the top-k tokens instead of all tokens,
#: so that top-p also cuts a flat distribution.
_WITHIN_TOP_K = 1e-30
SETTINGS = [
    dict(temperature=t, top_k=_TOP_K, top_p=p, min_p=least)
    for t, p, least in ((0.5, 0.9, _WITHIN_TOP_K), (0.7, 0.9, 0.0), (1.5, 1, 0.0), (2.5, 0.7, _WITHIN_TOP_K))
]
#: The fraction of tokens that may differ, because a sum in another order can fall on the other side of a threshold.
TOLERANCE = 0.02


def nuclei(response: Response, settings: Mapping[str, float]) -> tuple[torch.Tensor, torch.Tensor]:
    """Apply top-k and top-p to a response's top logprobs.

    Returns the token ids [positions, REPORTED] in ascending order, and their logprobs, with -inf for removed tokens.
    """
    ids, order = torch.tensor([[entry[1] for entry in top] for top in response.tops]).sort()
    logprobs = torch.tensor([[entry[0] for entry in top] for top in response.tops]).gather(1, order)
    top_k, top_p = (torch.full([len(ids)], settings[name]) for name in ("top_k", "top_p"))
    if settings["top_p"] < 1 and not settings.get("min_p"):  # Rescale top-p from all tokens to the reported ones.
        top_p = -(top_p / logprobs.exp().sum(-1)).clamp(max=1)
    return ids, apply_top_k_top_p(logprobs, top_k, top_p)


def redraw(response: Response, settings: Mapping[str, float], seed: int, *, gumbel: bool) -> list[int]:
    """Sample each position of a response again on the CPU, from its top logprobs and `seed`, and return the tokens."""
    ids, allowed = nuclei(response, settings)
    seeds = torch.full([len(ids)], seed)
    positions = len(response.prompt) + torch.arange(len(ids))
    if gumbel:
        chosen = (allowed + gumbel_noise(seeds, positions, int(ids.max()) + 1).gather(1, ids)).argmax(-1)
    else:
        chosen = (allowed.softmax(-1).cumsum(-1) > uniform(seeds, positions)[:, None]).int().argmax(-1)
    return ids.gather(1, chosen[:, None])[:, 0].tolist()
