"""Run slime's parser, data source and rollout functions against a model of its servers, on a virtual clock.

`bench_ahead.py` starts this with slime's Python. The arguments are a JSON file for the results and the settings as JSON.
"""

from __future__ import annotations

import asyncio
import contextlib
import io
import json
import logging
import math
import pickle
import pkgutil
import random
import selectors
import sys
import tempfile
import time
import warnings
from argparse import Namespace
from collections import Counter
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from statistics import fmean
from typing import Any
from unittest import mock

import torch

from tests.chaos.testbed import no_gpu  # noqa: F401

# isort: split
from slime.data import data_source
from slime.rollout import sglang_rollout
from slime.utils import arguments

from tests.chaos.testbed.job import make_job, options
from tests.chaos.testbed.train_host import live_options
from trainer_hooks.frameworks.launcher.launch import install
from trainer_hooks.frameworks.seam.adapter import installed_adapter

PROMPT_TOKENS = 6


class VirtualClock(selectors.SelectSelector):
    """Lets time pass instead of waiting."""

    now = 0.0

    def select(self, timeout: float | None = None) -> list[Any]:
        assert timeout is not None, "every task waits for another"
        self.now += timeout
        return []


class Bytes:
    def encode(self, text: str, **_: object) -> list[int]:
        return list(text.encode())

    def decode(self, ids: list[int], **_: object) -> str:
        return bytes(ids).decode()


def independent(case: Namespace, of_prompt: random.Random, rng: random.Random) -> float:
    """Draw a log-normal length that does not depend on the prompt."""
    return case.mean_length * math.exp(case.sigma * rng.gauss() - case.sigma**2 / 2)


def reasoning(case: Namespace, of_prompt: random.Random, rng: random.Random) -> float:
    """Draw a log-normal length. Harder prompts get longer responses."""
    return 50 * math.exp(0.65 * of_prompt.gauss() + 0.45 * rng.gauss())


def two_tasks(case: Namespace, of_prompt: random.Random, rng: random.Random) -> float:
    """Draw a length. Three prompts in ten belong to a task whose responses are six times as long."""
    typical = 150 if of_prompt.random() < 0.3 else 25
    return typical * math.exp(0.3 * of_prompt.gauss() + 0.3 * rng.gauss())


def loops(case: Namespace, of_prompt: random.Random, rng: random.Random) -> float:
    """Draw a length. Any response falls into a loop with a chance of 3 %, and is cut at the limit."""
    if rng.random() < 0.03:
        return case.limit + 1
    return 50 * math.exp(0.3 * of_prompt.gauss() + 0.3 * rng.gauss())


DISTRIBUTIONS = {draw.__name__: draw for draw in (independent, reasoning, two_tasks, loops)}


def length_of(case: Namespace, prompt: list[int], seed: int, number: int) -> int:
    """Return a response's length after it has started over `number` times. Each new start draws another length."""
    of_prompt = random.Random(f"{case.seed}/{prompt}")
    rng = random.Random(f"{case.seed}/{prompt}/{seed}" + "/again" * number)
    return math.ceil(DISTRIBUTIONS[case.distribution](case, of_prompt, rng))


@dataclass(eq=False)
class Request:
    prompt: int
    wanted: int
    done: asyncio.Future[None]
    made: int = 0
    is_cached: bool = False


class Servers:
    """Servers that share all requests equally and decode in lockstep. A full cache evicts the newest requests."""

    def __init__(self, case: Namespace) -> None:
        self.case = case
        self.requests: list[Request] = []
        #: How often each response was begun, by its prompt and its seed.
        self.tries: Counter[tuple[bytes, int]] = Counter()
        self.stepping: asyncio.Future[None] | None = None

    async def get(self, url: str) -> dict[str, Any]:
        return {"workers": [{"url": "server"}], "max_total_num_tokens": self.case.cache_tokens // self.case.servers}

    async def live(self, router_url: str, **_: object) -> list[dict[str, str]]:
        return [{"url": "server"}]

    async def post(self, url: str, body: dict[str, Any], **_: object) -> dict[str, Any]:
        case, ids, params = self.case, body["input_ids"], body["sampling_params"]
        prompt, seed = ids[:PROMPT_TOKENS], params["sampling_seed"]
        if ids == prompt:
            self.tries[bytes(prompt), seed] += 1
        left = length_of(case, prompt, seed, self.tries[bytes(prompt), seed] - 1) - (len(ids) - PROMPT_TOKENS)
        request = Request(len(ids), min(left, params["max_new_tokens"]), asyncio.Future())
        self.requests.append(request)
        if self.stepping is None or self.stepping.done():
            self.stepping = asyncio.ensure_future(self.step())
        await request.done
        reason = "abort" if request.made < request.wanted else "stop" if request.made == left else "length"
        meta = {"finish_reason": {"type": reason}, "output_token_logprobs": [[-1.0, ord("a")]] * request.made}
        return {"text": "a" * request.made, "meta_info": meta}

    async def step(self) -> None:
        case = self.case
        while self.requests:
            await asyncio.sleep(1e-6)  # The client reacts first.
            running, held, prefilled = [], 0, 0
            for request in self.requests:
                held += (tokens := request.prompt + request.made)
                fits = held <= case.cache_tokens
                prefilled += tokens * (fits and not request.is_cached)
                request.is_cached = fits
                running += [request] * fits
            work_s = len(running) * case.request_s + prefilled * case.prefill_token_s
            await asyncio.sleep(case.step_s + work_s / case.servers if running else 0)
            for request in running:
                request.made += not request.done.done()
            self.end([request for request in self.requests if request.made == request.wanted])

    def end(self, requests: list[Request]) -> None:
        for request in requests:
            request.done.set_result(None)
        self.requests = [request for request in self.requests if not request.done.done()]

    async def abort(self, urls: list[str]) -> None:
        self.end(self.requests)


async def reward(args: Namespace, sample: Any) -> float:
    await asyncio.sleep(args.case.reward_s)
    return 0.0


def passes(case: Namespace, prompt: str) -> bool:
    """Return the filter's verdict, which does not depend on the lengths."""
    return bool(random.Random(f"{case.seed}/{prompt}").random() < case.passing)


def keeps_a_share(args: Namespace, group: list[Any]) -> bool:
    return passes(args.case, group[0].prompt)


async def episode(args: Namespace, sample: Any, sampling_params: dict[str, Any]) -> Any:
    return await sglang_rollout.generate(args, sample, sampling_params)


def parse(job: Path, case: Namespace, ahead: int) -> Namespace:
    given = f"""--max-rollouts-ahead {ahead} --use-tis --prompt-data {job}/many.jsonl --custom-rm-path {__name__}.reward
        --num-rollout {case.rollouts} --rollout-batch-size {case.groups} --n-samples-per-prompt {case.group_size}
        --over-sampling-batch-size {case.groups * case.over_sampling} --rollout-max-response-len {case.limit}
        --rollout-num-gpus {case.servers} --sglang-server-concurrency 4096""".split()
    given += ["--dynamic-sampling-filter-path", f"{__name__}.keeps_a_share"] * (case.passing < 1)
    given += ["--custom-generate-function-path", f"{__name__}.episode"] * case.agents
    argv = ["train.py", *options(job, *live_options(job), *given, generates=True)]
    with mock.patch.object(sys, "argv", argv), mock.patch.object(arguments, "parse_args", arguments.parse_args):
        install(installed_adapter("slime"))
        with contextlib.redirect_stdout(io.StringIO()):
            return Namespace(
                **vars(arguments.parse_args()) | {"sglang_enable_deterministic_inference": True}, case=case
            )


async def _in_this_thread(function: Any, *arguments: object, **options: object) -> Any:
    """Replace `asyncio.to_thread`, for which the virtual clock would not wait."""
    return function(*arguments, **options)


def run(job: Path, case: Namespace, ahead: int) -> dict[str, Any]:
    """Return the seconds of generation, the warnings about K, and `compare_lengths`."""
    clock, servers = VirtualClock(), Servers(case)
    loop = asyncio.SelectorEventLoop(clock)
    loop.time = lambda: clock.now  # type: ignore[method-assign]
    fakes = dict(
        post=servers.post, get=servers.get, abort_servers_until_idle=servers.abort, run=loop.run_until_complete
    )
    with (
        mock.patch.multiple(sglang_rollout, **fakes, get_live_router_workers=servers.live, tqdm=mock.Mock()),
        mock.patch.object(asyncio, "to_thread", _in_this_thread),
        mock.patch.object(logging.getLogger("trainer_hooks.samples.ahead"), "warning") as logged,
        warnings.catch_warnings(record=True, action="default") as warned,
    ):
        args = parse(job, case, ahead)
        type(sglang_rollout.GenerateState)._instances = {}
        source = pkgutil.resolve_name(args.data_source_path)(args)
        generate = pkgutil.resolve_name(args.rollout_function_path)
        batches = (generate(args, number, source).samples for number in range(case.rollouts))
        lengths = [sample.response_length for batch in batches for sample in chain(*batch)]
        loop.run_until_complete(servers.stepping)
    loop.close()
    said = [str(one.message) for one in warned] + [call.args[0] % call.args[1:] for call in logged.call_args_list]
    warning = next((line for line in said if "--max-rollouts-ahead" in line), None)
    return {"generate_s": round(clock.now, 2), "warning": warning} | compare_lengths(case, lengths, servers)


def compare_lengths(case: Namespace, trained: list[int], servers: Servers) -> dict[str, float]:
    """Compare the `trained` lengths with the full lengths of the first responses to the prompts that pass the filter."""
    begun = [(list(prompt), seed) for prompt, seed in servers.tries if passes(case, prompt.decode())]
    own = [min(case.limit, length_of(case, prompt, seed, 0)) for prompt, seed in begun]
    figures = {"mean_length": round(fmean(trained), 2), "length_ratio": round(fmean(trained) / fmean(own), 3)}
    if case.distribution == "loops":
        rate, own_rate = (lengths.count(case.limit) / len(lengths) for lengths in (trained, own))
        figures["loop_ratio"] = round(rate / own_rate, 3)
    return figures


def saving(job: Path, case: Namespace) -> dict[str, float]:
    """Return the CPU seconds for which a save of open samples with replayed experts holds its caller, and a plain one."""
    args = parse(job, case, 2)
    args.save = str(job)
    source = pkgutil.resolve_name(args.data_source_path)(args)
    source.rollouts.groups = [source.get_samples(case.groups)]
    for sample in chain(*source.rollouts.groups[0]):
        sample.tokens, sample.loss_mask = list(range(case.limit)), [1] * case.limit
        sample.rollout_log_probs = torch.rand(case.limit).tolist()
        sample.rollout_routed_experts = torch.ones(case.limit, 48, 8, dtype=torch.int32)  # As in Qwen3-30B-A3B.
    began = time.thread_time()
    source.save(0)
    pause_s = time.thread_time() - began
    source.finish_save()
    began = time.thread_time()
    size = (job / "plain").write_bytes(pickle.dumps(source.rollouts.groups))
    return {"pause_s": round(pause_s, 3), "plain_s": round(time.thread_time() - began, 3), "gigabytes": size / 1e9}


def main(output: str, settings: str) -> None:
    for module in (sglang_rollout, data_source):
        module.load_tokenizer, module.load_processor = lambda *_, **__: Bytes(), lambda *_, **__: None
    with tempfile.TemporaryDirectory() as directory:
        job = make_job(Path(directory, "job"), rollouts=0)
        prompts = (json.dumps({"prompt": f"q{i:05d}", "answer": ""}) for i in range(10000))
        (job / "many.jsonl").write_text("\n".join(prompts))
        logging.disable(logging.INFO)
        results: dict[str, Any] = {}
        for name, given in json.loads(settings).items():
            case = Namespace(**given)
            is_save = name == "saving"
            results[name] = saving(job, case) if is_save else {str(k): run(job, case, k) for k in (0, *case.aheads)}
        Path(output).write_text(json.dumps(results))


if __name__ == "__main__":
    main(*sys.argv[1:])
