"""Measure what each sampling option and route costs the host, beside the plain request.

    python -m benchmarks.server.bench_options [--quick] [--part PART] [--only WORD ...]

The scheduler, the step loop, the sampler's preparation, the grammars and the HTTP server are real, around the simulated GPU
of `bench_host.py`. Kernel launches, draft tokens, images and the scoring of prompts are left out. Times are the CPU time
of the whole process, so a busy machine matters little, except to `paced_ratio`.

| Figure | Meaning | Target |
| --- | --- | --- |
| `step_ms`, `step_ratio` | A decode step, and its ratio to that of plain requests on a second server | 2 (256 requests) |
| `llguidance_ratio` | The part of `step_ratio` in which llguidance computes masks, without the GIL | |
| `paced_ratio` | For grammars, the wall time of a step, over the 6 ms that the GPU needs. At 1, the GPU never waits | |
| `start_ms` | Per request, from the call to the first token | |
| `reply_ms` | One reply, from its last token on | |
| `decoding_s`, `health_s` | During one call, the longest gap between two steps, and the slowest `/health` | 0.5 |

Steps are timed with 16 and 256 requests, whose answers are set to 100 or 32,000 tokens instead of being generated. Streams
depend on the clock, so their steps, and the plain steps beside them, take 6 ms. Other steps follow each other at once,
and the two servers take turns.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import time
import traceback
from bisect import bisect_left
from collections.abc import Callable
from concurrent.futures import wait
from dataclasses import replace
from itertools import pairwise, product
from pathlib import Path
from statistics import mean, median
from typing import Any

from benchmarks import RESULTS
from benchmarks.result_file import Results
from benchmarks.server import host_workloads as host
from benchmarks.server.option_cases import CALLS, CONTEXT, OPTIONS, PLAIN, STATUS_CALLS, TEMPLATE, Case
from benchmarks.server.option_server import STEPS_PER_BATCH, SamplingGpu, Server, clocks, mask_times, rounds_of_streams
from megatron_rollout.distributed.ports import FrontendSettings

COUNTS, LENGTHS = (16, 256), (100, host.ANSWER_TOKENS)
MAX_STEP_RATIO, MAX_HOLD_S = 2.0, 0.5
#: The steps that are skipped while a grammar's fixed beginning is written.
_GRAMMAR_STEPS = 50
_ROUNDS = 7
#: One round of these events has 1.3 GB, and two do not arrive within the benchmark's limit of 300 s on two busy cores.
_TOO_LARGE = "stream, top_logprobs_num 5", COUNTS[-1], LENGTHS[-1]
_SHORTEST_STREAM_S = 0.4


def _is_streamed(case: Case) -> bool:
    return case.route.startswith("/") and bool((case.body or {}).get("stream"))


def step_ms(server: Server, seconds: float = 0.0) -> float:
    """Return the time of a step in one batch of the sampler or, with `seconds`, over so long at the GPU's pace."""
    server.engine.runner.step_s = host.STEP_S if seconds else 0.0
    server.run_until(
        lambda: len(server.steps) > STEPS_PER_BATCH and server.steps[-1][0] - server.steps[0][0] >= seconds
    )
    server.engine.runner.step_s = 0.0
    return _mean_ms(server.steps)


def _paced_ratio(server: Server) -> float:
    """Return the mean wall time of a step at the GPU's pace, over the GPU's own time."""
    step_ms(server, _SHORTEST_STREAM_S)
    return (server.steps[-1][0] - server.steps[1][0]) / (len(server.steps) - 2) / host.STEP_S


def _streamed_step_ms(server: Server) -> float:
    """Return the time of a step at the GPU's pace, over whole rounds of a stream: its pause, and an event per sample.

    The first round is left out, because it has to encode the whole answers that the benchmark has set.
    """
    server.engine.runner.step_s = host.STEP_S
    with rounds_of_streams() as ends:
        server.run_until(lambda: len(ends) > 1 and ends[-1] - ends[0] >= _SHORTEST_STREAM_S)
        first, last = ends[0], ends[-1]
    server.engine.runner.step_s = 0.0
    begin = bisect_left(server.steps, (first,))
    return _mean_ms(server.steps[begin : bisect_left(server.steps, (last,)) + 1])


def _mean_ms(steps: list[tuple[float, float]]) -> float:
    return (steps[-1][1] - steps[0][1]) / (len(steps) - 1) * 1e3


def time_steps(server: Server, plain: Server, case: Case, count: int, length: int) -> dict[str, float]:
    """Time the start and the steps of `count` samples, in turns with as many that run on the server `plain`."""
    ratios, times, mask_shares = [], [], []
    plain_ms = step_ms(plain, _SHORTEST_STREAM_S) if _is_streamed(case) else 0.0
    began = time.process_time()
    reply = server.start(case, count)
    start_ms = (time.process_time() - began) / count * 1e3
    is_constrained = next(iter(server.engine._samples.values())).params.constrained
    server.run_until(lambda: len(server.steps) >= (_GRAMMAR_STEPS if is_constrained else STEPS_PER_BATCH))
    server.set_length(length)
    if _is_streamed(case):
        times.append(_streamed_step_ms(server))
    else:
        for _round in range(_ROUNDS):
            with mask_times() as masks_s:
                times.append(step_ms(server))
            ratios.append(times[-1] / step_ms(plain))
            mask_shares.append(sum(masks_s) * 1e3 / len(server.steps) / times[-1])
    paced = {"paced_ratio": median(_paced_ratio(server) for _ in range(_ROUNDS))} if is_constrained else {}
    if len(server.engine._samples) != count:
        raise RuntimeError("some requests ended during the measurement")
    server.set_length(1)
    server.end(reply)
    ratio = median(ratios) if ratios else times[0] / mean([plain_ms, step_ms(plain, _SHORTEST_STREAM_S)])
    figures = {"step_ms": median(times), "step_ratio": ratio, "start_ms": start_ms} | paced
    if any(mask_shares):
        figures["llguidance_ratio"] = median(mask_shares) * ratio
    return {name: round(value, 2) for name, value in figures.items()}


def time_reply(server: Server, case: Case, length: int) -> float:
    reply = server.start(case, 1)
    server.set_length(length)
    began = time.process_time()
    server.end(reply)
    return round((time.process_time() - began) * 1e3, 1)


def elapsed(begin: tuple[float, float], end: tuple[float, float]) -> float:
    """Return the shorter of the wall time and the CPU time, which leaves out the time that other processes took."""
    return min(after - before for before, after in zip(begin, end, strict=True))


def call_figures(server: Server, case: Case) -> dict[str, float]:
    """Send one call while the engine decodes, and ask for `/health` until it has been answered."""
    engine, add = server.engine, server.engine.add
    if case.answer:
        ids = tuple(engine.tokenizer.encode(case.answer))
        earlier = dict(output_ids=ids, logprobs=(-1.0,) * len(ids))
        engine.add = lambda request, **options: add(replace(request, **earlier), **options)
    send, health_s = server.prepare(case), 0.0
    server.resume()
    host.wait_until(lambda: bool(server.steps), poll_s=0.002)
    reply = send()
    while True:
        asked = clocks()
        host.call(server.port, "/health")
        health_s = max(health_s, elapsed(asked, clocks()))
        if wait([reply], 0.02).done:
            break
    reply.result()
    engine.add, steps = add, server.steps
    server.run_until(lambda: True)
    decoding_s = max(elapsed(*pair) for pair in pairwise([*steps, *server.steps]))
    return {"decoding_s": round(decoding_s, 2), "health_s": round(health_s, 2)}


def _fill_caches(server: Server) -> None:
    """Fill the caches of the tokens' text, as earlier requests would have."""
    time_reply(server, OPTIONS["return_logprob"], host.ANSWER_TOKENS)
    with server.running(OPTIONS["stop '</answer>'"], COUNTS[-1], LENGTHS[0]):
        server.run_until(lambda: len(server.steps) >= 100)


def measure_options(server: Server, plain: Server, cases: dict[str, Case], *, quick: bool) -> dict[str, Any]:
    lengths = LENGTHS[:1] if quick else LENGTHS
    figures = {name: {"reply_ms": {n: time_reply(server, case, n) for n in lengths}} for name, case in cases.items()}
    for count, length in product(COUNTS[-1:] if quick else COUNTS, lengths):
        with plain.running(PLAIN, count, length):
            for name, case in cases.items():
                if (name, count, length) == _TOO_LARGE:
                    continue
                timed = figures[name][f"{count} of {length}"] = time_steps(server, plain, case, count, length)
                misses = count == COUNTS[-1] and timed["step_ratio"] > MAX_STEP_RATIO
                print(f"{name}, {count} of {length}: {timed}{' MISSES the target' * misses}", flush=True)
    return figures


def measure_calls(server: Server, cases: dict[str, Callable[[], Case]], count: int, length: int) -> dict[str, Any]:
    """Send each call while `count` answers of `length` tokens are running."""
    figures = {}
    server.engine.runner.step_s = host.STEP_S
    with server.running(PLAIN, count, length):
        for name, case in cases.items():
            timed = figures[name] = call_figures(server, case())
            print(f"{name}: {timed}{' MISSES the target' * (max(timed.values()) > MAX_HOLD_S)}", flush=True)
    return figures


def _start_server(stack: contextlib.ExitStack) -> Server:
    rank = host.build_rank(2**24, tokenizer=True, runner=SamplingGpu, max_sequence_length=CONTEXT)
    settings = FrontendSettings(chat_template=TEMPLATE, separate_reasoning=True)
    return Server(*stack.enter_context(host.serving(rank, settings)))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="Time the steps only with 256 answers of 100 tokens.")
    parser.add_argument("--only", nargs="+", metavar="WORD", help="Run the cases with one of these in their names.")
    parser.add_argument(
        "--part", choices=("options", "calls"), help="Run only this part, and keep the other's results."
    )
    parser.add_argument("--output", type=Path, help="By default, a full run writes results/host-options-cpu.json.")
    args = parser.parse_args()
    results = Results(args.output or (None if args.quick or args.only else RESULTS / "host-options-cpu.json"))
    os.environ["TOKENIZERS_PARALLELISM"] = "false"  # As in a server.
    host.start_world()

    def chosen[T](cases: dict[str, T]) -> dict[str, T]:
        return {name: case for name, case in cases.items() if any(word in name for word in args.only or [""])}

    with contextlib.ExitStack() as stack:
        server = _start_server(stack)
        _fill_caches(server)
        if args.part != "calls":
            results.add("options", measure_options(server, _start_server(stack), chosen(OPTIONS), quick=args.quick))
        if args.part != "options":
            calls = measure_calls(server, chosen(CALLS), 1, LENGTHS[0])
            results.add("calls", calls | measure_calls(server, chosen(STATUS_CALLS), COUNTS[-1], LENGTHS[-1]))


if __name__ == "__main__":
    try:
        main()
    except Exception:
        traceback.print_exc()
        os._exit(1)  # Clients may still wait for replies, and the step loops never end.
    os._exit(0)
