"""Reward functions: built-in ones (`--rm-type`) and custom ones (`--custom-rm-path module.fn`).

As in slime and Miles, a custom reward is `async def fn(args, sample)`. A plain `def` works too. It returns a number, or
a mapping from which `--reward-key` selects the reward. It runs in a separate process, so it may use its own signals and
threads and can be killed if it hangs.
"""

from __future__ import annotations

import argparse
import asyncio
import importlib
import inspect
import math
import os
import signal
import subprocess
import sys
import traceback
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from typing import Any

from megatron_rollout.runtime.process import end_with_parent
from trainer_hooks.trainer.data import Prompt, Sample

#: A reward function takes (args, sample), and returns the reward or an awaitable of it.
Reward = Callable[[argparse.Namespace, Sample], Any]

#: Timeout in seconds for importing the reward module, which may load a model.
_IMPORT_S = 1800.0


class RewardError(ValueError):
    """A reward function failed or returned an invalid value. The first line names the function and the sample."""


# -- built-in rewards --------------------------------------------------------------------------------------------------


def exact_match(args: argparse.Namespace, sample: Sample) -> float:
    """Return 1 if the stripped response equals the label, and 0 otherwise.

    Numeric labels are compared by value. A list matches if any item does, and a null label never matches.
    """
    response = sample.response.strip()

    def matches(label: Any) -> bool:
        if isinstance(label, list):
            return any(map(matches, label))
        if isinstance(label, int | float) and not isinstance(label, bool):
            try:
                return float(response) == label
            except ValueError:
                return False
        return label is not None and response == str(label).strip()

    return float(matches(sample.label))


def position_match(args: argparse.Namespace, sample: Sample) -> float:
    """Return the fraction of positions with the right character. Missing and extra characters count as wrong."""
    response, label = sample.response.strip(), str(sample.label).strip()
    right = sum(a == b for a, b in zip(response, label, strict=False))
    return right / max(len(response), len(label), 1)


REWARDS: dict[str, Reward] = {"exact_match": exact_match, "position_match": position_match}


def by_type(args: argparse.Namespace, sample: Sample) -> Any:
    """Apply the built-in reward named by `rm_type` in the sample's metadata, or else by `--rm-type`."""
    return REWARDS[sample.metadata.get("rm_type", args.rm_type)](args, sample)


def load_reward(args: argparse.Namespace) -> Reward:
    """Import the configured reward function. Raise ValueError if that fails or it does not take (args, sample)."""
    if args.custom_rm_path is None:
        return by_type
    path = args.custom_rm_path
    module, _, name = path.rpartition(".")
    if not module:
        raise ValueError(f"--custom-rm-path {path!r} must be module.function")
    try:
        function = getattr(importlib.import_module(module), name, None)
    except Exception as error:
        raise ValueError(f"--custom-rm-path {path}: importing {module}: {type(error).__name__}: {error}") from error
    if not callable(function):
        raise ValueError(f"--custom-rm-path {path}: module {module} has no function {name!r}")
    try:
        inspect.signature(function).bind(None, None)
    except TypeError as error:
        raise ValueError(f"--custom-rm-path {path}: it must take (args, sample): {error}") from error
    return function  # type: ignore[no-any-return]


def check_types(args: argparse.Namespace, prompts: Iterable[Prompt], option: str = "--prompt-data") -> None:
    """Raise ValueError if no reward is configured, or if the options or a prompt name an unknown built-in reward."""
    if args.custom_rm_path:
        return
    if args.rm_type is None:
        raise ValueError("--rm-type or --custom-rm-path is needed to compute rewards")
    known = ", ".join(sorted(REWARDS))
    if args.rm_type not in REWARDS:
        raise ValueError(f"--rm-type {args.rm_type!r} is unknown; choose from {known}")
    for number, prompt in enumerate(prompts, 1):
        if (name := prompt.metadata.get("rm_type", args.rm_type)) not in REWARDS:
            raise ValueError(f"{option}, prompt {number}: rm_type {name!r} in its metadata must be one of {known}")


# -- the reward process ------------------------------------------------------------------------------------------------


class RewardProcess:
    """A subprocess that computes rewards until `close`. The constructor raises ValueError if the function cannot load."""

    def __init__(self, args: argparse.Namespace) -> None:
        self.timeout_s = args.rm_timeout
        self.name = f"reward {(args.custom_rm_path or args.rm_type).rpartition('.')[2]}"
        self._connection, child_end = Pipe()
        self._process = subprocess.Popen(
            [sys.executable, "-c", f"from {__name__} import serve; serve({child_end.fileno()})"],
            pass_fds=[child_end.fileno()],
            env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
            start_new_session=True,  # Lets `close` kill its children too, and keeps Ctrl-C away from it.
        )
        child_end.close()
        self._connection.send(args)
        if problem := self._receive(_IMPORT_S, f"not imported within {_IMPORT_S:g} s"):
            self.close()
            raise ValueError(problem)

    def reward(self, samples: Sequence[Sample]) -> None:
        """Set `sample.reward` on every sample, along with any other fields that the function modifies.

        Synchronous functions run sequentially, outside an event loop. Coroutines run concurrently.

        Raises:
            RewardError: The function raised or returned a non-finite value, or no reward arrived for `--rm-timeout`
                seconds.
        """
        missing = dict(enumerate(samples))
        self._connection.send(samples)
        while missing:
            late = (
                f"none arrived for {self.timeout_s:g} s (--rm-timeout); {len(missing)} of {len(samples)} are missing, "
                f"the first is that of sample {next(iter(missing.values())).index}"
            )
            answer = self._receive(self.timeout_s, late)
            if isinstance(answer, str):
                raise RewardError(f"{self.name}{answer}")
            position, fields = answer
            vars(missing.pop(position)).update(fields)

    def _receive(self, seconds: float, late: str) -> Any:
        """Return the next message. Raise RewardError if the process has exited, or with the text `late` on a timeout."""
        try:
            if self._connection.poll(seconds):
                return self._connection.recv()
        except (EOFError, ConnectionError) as error:
            self.close()
            raise RewardError(f"{self.name}: its process ended with status {self._process.returncode}") from error
        raise RewardError(f"{self.name}: {late}")

    def close(self) -> None:
        """Kill the process and its children. The call is idempotent."""
        if self._process.returncode is None:
            os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()
        self._connection.close()


def serve(descriptor: int) -> None:
    """Run the reward process: load the function, then handle batches until the driver disconnects."""
    end_with_parent()
    connection = Connection(descriptor)
    args = connection.recv()
    try:
        function = load_reward(args)
    except ValueError as error:
        connection.send(str(error))
        return
    connection.send(None)
    loop = asyncio.new_event_loop()  # Reused, because the function's clients and semaphores are bound to it.
    while True:
        try:
            samples = connection.recv()
        except EOFError:
            break
        try:
            _reward_all(function, args, samples, loop, connection)
        except BaseException as error:  # SystemExit is a failure too.
            text = str(error) if isinstance(error, RewardError) else f": {type(error).__name__}: {error}"
            connection.send("\n".join([text, *traceback.format_exception(error)]))
            break
    sys.stdout.flush()
    os._exit(0)  # Do not wait for threads that the function started.


def _reward_all(
    function: Reward,
    args: argparse.Namespace,
    samples: Sequence[Sample],
    loop: asyncio.AbstractEventLoop,
    connection: Connection,
) -> None:
    """Send (position, fields) for each sample as its reward arrives. Raise RewardError at the first failure."""

    def take(position: int, value: Any) -> None:
        samples[position].reward = _number(value, args, samples[position])
        connection.send((position, vars(samples[position])))

    def failed(position: int, error: Exception) -> RewardError:
        return RewardError(f" of sample {samples[position].index}: {type(error).__name__}: {error}")

    async def wait(position: int, coming: Awaitable[Any]) -> None:
        try:
            value = await coming
        except Exception as error:
            raise failed(position, error) from error
        take(position, value)

    tasks = []
    for position, sample in enumerate(samples):
        try:
            value = function(args, sample)
        except Exception as error:
            raise failed(position, error) from error
        if inspect.isawaitable(value):
            tasks.append(loop.create_task(wait(position, value)))
        else:
            take(position, value)
    if tasks:
        loop.run_until_complete(asyncio.gather(*tasks))


def _number(value: Any, args: argparse.Namespace, sample: Sample) -> float:
    """Extract a finite reward from a return value. A mapping is also stored in `sample.metadata["reward"]`."""
    if isinstance(value, Mapping):
        if args.reward_key not in value:
            keys = ", ".join(map(str, value))
            raise RewardError(f" of sample {sample.index} is a mapping of {keys}; --reward-key is {args.reward_key!r}")
        sample.metadata = {**sample.metadata, "reward": dict(value)}
        value = value[args.reward_key]
    try:
        number = math.nan if isinstance(value, str) else float(value)
    except (TypeError, ValueError, OverflowError):
        number = math.nan
    if not math.isfinite(number):
        raise RewardError(f" of sample {sample.index} is {value!r}; a finite number is needed")
    return number
