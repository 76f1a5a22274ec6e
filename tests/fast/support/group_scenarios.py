"""The engine's random scenarios with attention DP, against the outputs of one rank. The CPU and GPU suites share them."""

import functools
import random
from collections import Counter
from types import SimpleNamespace

import torch.distributed as dist
from drafts import Script
from engine_scenarios import _requests, gpu_like_engine, live

from megatron_rollout.engine.engine import StepResult

REQUESTS = 24
EAGER_KINDS = {("eager", "idle"), ("eager", "unequal")}
EVERY_KIND = EAGER_KINDS | {("graph", "idle"), ("graph", "unequal")}


def _calmed(engine):
    engine.model.output_layer.weight.data /= 8  # The tiny models' large logits would magnify float32 rounding.
    return engine


def answers_of_one_rank(rank, world, checkpoint, seeds):
    """Return, by seed and request id, the output of each request of a scenario when it runs alone."""
    reference = _calmed(gpu_like_engine(checkpoint, 16, async_scheduling=False, attention_backend="torch"))
    pairs = {seed: _requests(random.Random(seed), reference, REQUESTS) for seed in seeds}
    return {seed: {request.request_id: output for request, output in found} for seed, found in pairs.items()}


class _Recorded:
    """Stands in for the reference engine of `live`."""

    def __init__(self, answers):
        self._answers, self.has_work = answers, []

    def drop_prefix_cache(self):
        pass

    def add(self, request):
        self.has_work.append(self._answers[request.request_id])

    def step(self):
        return StepResult((self.has_work.pop(),))


class AsTheLeader:
    """An engine whose results are the leader's on every rank, so that all ranks can drive one scenario."""

    def __init__(self, engine):
        self._engine = engine

    def __getattr__(self, name):
        return getattr(self._engine, name)

    def _of_leader(self, result):
        shared = [result, self._engine.lockstep_state]
        dist.broadcast_object_list(shared, src=0)
        assert shared[1] == self._engine.lockstep_state
        return shared[0]

    def step(self):
        return self._of_leader(self._engine.step())

    def abort(self, request_ids=None):
        return self._of_leader(self._engine.abort(request_ids))


def watch_passes(engine):
    """Return a list that receives (own tokens, padded size, key of the replayed graph or None) for each decoder pass."""
    runner, passes = engine.runner, []

    def replay(key, graph):
        passes[-1][2] = key
        graph.replay()

    for key, graph in runner.graphs.items():
        if key[0] is False:
            runner.graphs[key] = SimpleNamespace(replay=functools.partial(replay, key, graph))
    decoder = runner._decoder

    def watched(batch, size, *rest):
        passes.append([int(engine._real_tokens), size, None])
        return decoder(batch, size, *rest)

    runner._decoder = watched
    return passes


def kinds_of(passes):
    """Check that the lists of `watch_passes` from all ranks agree, and return which kinds of steps they hold."""
    kinds = set()
    for of_ranks in zip(*passes, strict=True):
        tokens, sizes, graphs = map(set, zip(*of_ranks, strict=True))
        assert len(sizes) == len(graphs) == 1, "NCCL needs the same sizes and the same graph on all ranks"
        groups = ["idle"] * (0 in tokens) + ["unequal"] * (len(tokens - {0}) > 1)
        kinds.update(("eager" if None in graphs else "graph", kind) for kind in groups)
    return kinds


def grouped_lives(rank, world, checkpoint, answers, options, tolerance=2e-5):
    """Run the scenario of each seed in `answers`. Return what happened, and this rank's passes."""
    engine = _calmed(gpu_like_engine(checkpoint, 5, tp=world, **options))
    passes = watch_passes(engine)
    script = Script(engine, 0.7) if engine.config.draft_tokens else SimpleNamespace(answers={})
    seen = Counter()
    for seed, expected in answers.items():
        seen += live(AsTheLeader(engine), _Recorded(expected), seed, REQUESTS, tolerance, script.answers)
    return seen + Counter(preemption=engine._counters.preemptions, accepted=engine.counters.drafts.accepted), passes
