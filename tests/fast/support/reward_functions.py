"""Working and faulty reward functions, which `test_rewards.py` passes to `--custom-rm-path`."""

from __future__ import annotations

import argparse
import asyncio
import multiprocessing
import os
import re
import signal
import sys
import threading
import time
from typing import Any

from trainer_hooks.trainer.data import Sample

NUMBER = 1
here: list[Sample] = []
all_are_here = asyncio.Event()
one_at_a_time = asyncio.Semaphore(1)


def plain(args: argparse.Namespace, sample: Sample) -> float:
    return len(sample.response) / float(args.scale)


async def together(args: argparse.Namespace, sample: Sample, **kwargs: Any) -> float:
    """Finish only once 40 calls are awaited concurrently."""
    here.append(sample)
    if len(here) == 40:
        all_are_here.set()
    await all_are_here.wait()
    return float(sample.response == sample.label)


def one_argument(sample: Sample) -> float:
    return 1.0


def ends(args: argparse.Namespace, sample: Sample) -> Any:
    return next(iter([]))


def both(args: argparse.Namespace, sample: Sample) -> dict[str, Any]:
    return {"score": 0.5, "format": True}


def valued(args: argparse.Namespace, sample: Sample) -> Any:
    """Evaluate the response as a Python expression."""
    import numpy

    return eval(sample.response, {"numpy": numpy})


def picky(args: argparse.Namespace, sample: Sample) -> float:
    return 1.0 / len(sample.response)


# -- rewards that hang -------------------------------------------------------------------------------------------------


def endless(args: argparse.Namespace, sample: Sample) -> float:
    while True:
        pass


def backtracking(args: argparse.Namespace, sample: Sample) -> float:
    """Hold the GIL indefinitely, so that no other thread can intervene."""
    return float(bool(re.match(r"(a+)+$", "a" * 60 + "b")))


def retrying(args: argparse.Namespace, sample: Sample) -> float:
    while True:
        try:
            time.sleep(100)
        except:  # noqa: E722 (as people write it)
            time.sleep(100)


def running(args: argparse.Namespace, sample: Sample) -> float:
    return asyncio.run(waiting(args, sample))


async def waiting(args: argparse.Namespace, sample: Sample) -> float:
    await asyncio.Event().wait()
    return 1.0


async def blocking(args: argparse.Namespace, sample: Sample) -> float:
    await asyncio.sleep(0)
    return endless(args, sample)


async def blocking_child(args: argparse.Namespace, sample: Sample) -> float:
    (value,) = await asyncio.gather(blocking(args, sample), return_exceptions=True)
    return float(value)  # type: ignore[arg-type]


async def never_cancelled(args: argparse.Namespace, sample: Sample) -> float:
    while True:
        try:
            await asyncio.sleep(100)
        except:  # noqa: E722
            await asyncio.sleep(0)


def with_an_alarm_of_its_own(args: argparse.Namespace, sample: Sample) -> float:
    """Set and clear SIGALRM, as math-verify does."""
    signal.signal(signal.SIGALRM, signal.SIG_IGN)
    signal.alarm(0)
    return endless(args, sample)


# -- others -----------------------------------------------------------------------------------------------------------


async def one_after_the_other(args: argparse.Namespace, sample: Sample) -> float:
    async with one_at_a_time:
        await asyncio.sleep(0.2 if sample.index < 4 else 1e6)
        sample.metadata["returned"] = time.monotonic()
    return 1.0


def with_a_loop_of_its_own(args: argparse.Namespace, sample: Sample) -> float:
    async def judge() -> float:
        await asyncio.sleep(0)
        return float(len(sample.response))

    return asyncio.run(judge())


async def exits(args: argparse.Namespace, sample: Sample) -> float:
    sys.exit(0)


async def exits_in_a_child(args: argparse.Namespace, sample: Sample) -> float:
    return sum(await asyncio.gather(exits(args, sample)))


def dies(args: argparse.Namespace, sample: Sample) -> float:
    os._exit(3)


async def its_own_timeout(args: argparse.Namespace, sample: Sample) -> float:
    raise TimeoutError("judge")


async def limited(args: argparse.Namespace, sample: Sample) -> float:
    async with one_at_a_time:
        await asyncio.sleep(0)
    return 1.0


async def interrupts(args: argparse.Namespace, sample: Sample) -> None:
    """Start a process and hang in a thread, while the run is interrupted with Ctrl-C."""
    multiprocessing.get_context("fork").Process(target=time.sleep, args=(120,)).start()
    os.kill(os.getppid(), signal.SIGINT)
    await asyncio.to_thread(threading.Event().wait)
