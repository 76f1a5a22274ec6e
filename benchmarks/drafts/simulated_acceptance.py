"""Let a coin decide which drafts are right, since random weights have no useful ones. All are still computed and verified.

    python -m benchmarks.drafts.simulated_acceptance CHANCE,CHANCE,... SERVER_FLAGS    # such a server, of one rank

Each chance is that of one draft, given that all before it were accepted. The server's samples are meaningless.
"""

from __future__ import annotations

import contextlib
import json
import sys
from collections.abc import Iterator, Sequence
from typing import Any
from unittest import mock

import numpy as np

from benchmarks import RESULTS

_FOR_THE_RANKS_LIFE = contextlib.ExitStack()


def real_chances() -> list[float]:
    """Return those of the set of real responses on which n-gram drafts do worst."""
    sets = json.loads((RESULTS / "speculation.json").read_text())["real_responses"]
    return min(sets.values(), key=lambda found: found["tokens_per_step"])["acceptance"]


def chances_for_two_tokens(drafts: int) -> list[float]:
    """Return equal chances p with which 1 + p + ... + p^drafts = 2."""
    return [float(np.roots([1] * drafts + [-1]).real.max())] * drafts


@contextlib.contextmanager
def simulated(chances: Sequence[float]) -> Iterator[None]:
    """Apply to the engines that this process builds and runs meanwhile. Their start check still compares real tokens."""
    import torch

    from megatron_rollout.engine.speculation.runner import SpeculativeRunner

    real_matches, real_verify = SpeculativeRunner.matches, SpeculativeRunner.verify_fixed_step
    limits: list[torch.Tensor] = []

    def coin(_: SpeculativeRunner, sampled: torch.Tensor, drafts: torch.Tensor) -> torch.Tensor:
        if not limits:  # The first call precedes the capture of a graph.
            limits.append(torch.tensor(chances, device=drafts.device))
        return torch.rand_like(drafts.float()) < limits[0][: drafts.shape[1]]

    def verify_without_coin(runner: SpeculativeRunner, *, fused: bool) -> list[torch.Tensor]:
        with mock.patch.object(SpeculativeRunner, "matches", real_matches):
            return real_verify(runner, fused=fused)

    with mock.patch.multiple(SpeculativeRunner, matches=coin, verify_fixed_step=verify_without_coin):
        yield


def _serve(chances: Sequence[float], flags: Sequence[str]) -> int:
    from megatron_rollout.serve.cli import main
    from megatron_rollout.serve.rank_process import RankProcess

    start = RankProcess.start

    def start_and_simulate(**options: Any) -> RankProcess:
        rank = start(**options)
        rank.call(_simulate_in_rank, chances)
        return rank

    with mock.patch.object(RankProcess, "start", start_and_simulate):
        return main(flags)


def _simulate_in_rank(chances: Sequence[float]) -> None:
    from megatron_rollout.runtime import device

    device.preload("megatron_rollout.engine.speculation.runner")  # A plain import would need the rank's GPU.
    _FOR_THE_RANKS_LIFE.enter_context(simulated(chances))


if __name__ == "__main__":
    from benchmarks.drafts import simulated_acceptance  # The rank cannot import the functions of `__main__`.

    sys.exit(simulated_acceptance._serve([float(word) for word in sys.argv[1].split(",")], sys.argv[2:]))
