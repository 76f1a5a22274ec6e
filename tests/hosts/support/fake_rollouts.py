"""A rollout manager's data source and rollout function, with the framework's own parser and client, and fake servers."""

import asyncio
import functools
import inspect
import json
import pkgutil
import random
import sys
from base64 import b64encode
from collections import Counter
from copy import copy
from itertools import chain
from types import SimpleNamespace

import httpx
import numpy as np
import pytest
from framework_modules import data_source_module, framework_module

from tests.chaos.testbed.job import options
from tests.chaos.testbed.no_gpu import FRAMEWORK
from tests.chaos.testbed.train_host import live_options
from trainer_hooks.audit.staleness import AheadRules
from trainer_hooks.events.log import Event
from trainer_hooks.frameworks.checkpoints.open_samples import keep_open_samples
from trainer_hooks.frameworks.launcher.launch import install
from trainer_hooks.frameworks.rollouts.staleness import VersionCheck
from trainer_hooks.frameworks.seam.adapter import installed_adapter
from trainer_hooks.frameworks.seam.protocols import flattened
from trainer_hooks.frameworks.seam.settings import Settings

AHEAD = "--max-rollouts-ahead 2 --use-tis"
FILTERED = f"{AHEAD} --over-sampling-batch-size 6 --dynamic-sampling-filter-path {__name__}.keeps_some"
PARTIAL = "--partial-rollout --over-sampling-batch-size 8"
#: Tokens are bytes. 0 ends a text, and 1 is a special token without text. A prompt has three.
END = b"\0"
PROMPTS = 19
REWARDED = []
_source = functools.cache(inspect.getsource)


class Bytes:
    eos_token_id = END[0]

    def encode(self, text, **_):
        return list(text.encode())

    def decode(self, ids, skip_special_tokens=False, **_):
        return bytes(token for token in ids if token > 1 or not skip_special_tokens).decode(errors="replace")


def response_of(prompt, seed):
    """Return the response that no limit ends. With a first quota of 8, many have something in them that spans a cut."""
    rng = random.Random(f"{prompt}/{seed}")
    start = rng.choice([b"\1" * 9, b"a" * rng.randrange(4, 9), b"a" * rng.randrange(20, 30), b""])
    return start + rng.choice(["", "</é>", "</é<</é>", "é答", "</b"]).encode() + b"z" * rng.randrange(3) + END


def long_tailed(prompt, seed):
    """Replaces `response_of`. One response in fifteen is far longer than the others."""
    rng = random.Random(f"{prompt}/{seed}")
    return b"a" * (40 if rng.random() < 1 / 15 else rng.randrange(2, 6)) + END


async def reward(args, sample):
    if isinstance(sample, list):
        return [await reward(args, one) for one in sample]
    REWARDED.append(sample.index)
    return float(len(sample.response))


def keeps_some(args, group):
    return group[0].group_index % 5 in (0, 3)


def write_prompts(path, letter="q", count=PROMPTS):
    path.write_text("".join(json.dumps({"prompt": f"{letter}{i:02d}", "answer": ""}) + "\n" for i in range(count)))
    return path


@functools.cache
def _tokenizer(path, **named):
    return framework_module("utils.processing_utils").load_tokenizer(path, **named)


def _encoded(numbers):
    return b64encode(np.array(list(numbers), np.int32).tobytes()).decode()


class Servers:
    """A router with two servers, whose answers come in random order. A token's logprob is minus the weight version.

    They have the limits and the finish reasons of SGLang, or with the `backend` "megatron" those of our server. Unlike
    either, they accept any sampling parameter, never trim a stop string, and never release their memory.
    """

    URLS = ("http://127.0.0.1:1", "http://127.0.0.1:2")

    def __init__(self, backend="sglang"):
        self.backend = backend
        self.context, self.cache, self.version = 999, 40, 0
        #: The share of requests that are aborted unasked.
        self.aborts = 0.0
        #: The prompts whose requests last until they are aborted.
        self.held = ()
        self._abort_calls = 0

    async def answer(self, request):
        await request.aread()
        path, is_server = request.url.path, str(request.url).startswith(tuple(f"{url}/" for url in self.URLS))
        if path == "/generate":
            if self._does_not_fit(body := json.loads(request.content)):
                return httpx.Response(400, json={"error": {"message": "It exceeds the context."}})
            return httpx.Response(200, json=await self._generate(body))
        self._abort_calls += path == "/abort_request"
        limits = {"context_length": self.context, "max_total_num_tokens": self.cache}
        limits |= {"max_req_input_len": self.context - 6} if self.backend == "sglang" else {"backend": self.backend}
        of_server = {"/get_server_info": limits, "/abort_request": {}, "/v1/loads": {}, "/health_generate": {}}
        of_router = {
            "/get_server_info": {"router_manager": True},
            "/workers": {"workers": [{"url": url} for url in self.URLS]},
        }
        body = (of_server if is_server else of_router).get(path)
        return httpx.Response(404) if body is None else httpx.Response(200, json=body)

    def _does_not_fit(self, body):
        prompt, new = len(body["input_ids"]), body["sampling_params"]["max_new_tokens"]
        if self.backend == "sglang":
            return prompt >= self.context - 6 or not 0 <= new <= self.context - prompt
        return prompt > self.context or new < 0

    async def _generate(self, body):
        ids, params, calls = bytes(body["input_ids"]), body["sampling_params"], self._abort_calls
        await asyncio.sleep(random.SystemRandom().random() / 200)
        while ids[:3].decode() in self.held and calls == self._abort_calls:
            await asyncio.sleep(0.005)
        room = min(params["max_new_tokens"], max(1, self.context - len(ids) - 2 * (self.backend == "sglang")))
        new = (response_of(ids[:3], params["sampling_seed"])[len(ids) - 3 :] or b"after the end" + END)[:room]
        stops = [stop.encode() for stop in params["stop"] or ()]
        for stop in stops:
            new = b"".join(new.partition(stop)[:2])
        length_comes_first = self.backend == "sglang" and len(new) == room
        reason = "stop" if new.endswith((END, *stops)) and not length_comes_first else "length"
        if calls != self._abort_calls or random.SystemRandom().random() < self.aborts:
            new, reason = new[: len(new) // 2], "abort"
        meta = {"finish_reason": {"type": reason}, "weight_version": str(self.version), "prompt_tokens": len(ids)}
        meta["output_token_logprobs"] = [[-float(self.version), token] for token in new]
        if "custom_params" in params:
            meta |= {"top_p_token_ids": _encoded(new), "top_p_token_offsets": _encoded(range(len(new) + 1))}
        return {"text": Bytes().decode(new, params["skip_special_tokens"]), "meta_info": meta}


@functools.cache
def parsed(job, more, script="train.py"):
    """Return the options as the framework's parser and the launcher leave them. That takes longer than a rollout."""
    parser = framework_module("utils.arguments")
    given = f"""--prompt-data {write_prompts(job / "letters.jsonl")} --custom-rm-path {__name__}.reward
        --num-rollout 6 --rollout-shuffle --rollout-stop </é> --rollout-skip-special-tokens --save {job}/unused
        --save-interval 1 --sglang-router-ip 127.0.0.1 --sglang-router-port 3 {more}"""
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(sys, "argv", [script, *options(job, *live_options(job), *given.split(), generates=True)])
        patched.setattr(parser, "parse_args", parser.parse_args)
        patched.setattr(inspect, "getsource", _source)  # Megatron reads its help texts from its source.
        install(installed_adapter(FRAMEWORK))
        return parser.parse_args()


class Run:
    """One driver. Runs in the same `directory` can resume each other, and `events` then continues their log."""

    def __init__(self, job, directory, monkeypatch, more, events=()):
        self.module = framework_module("rollout.sglang_rollout")
        self.args = args = copy(parsed(job, more))
        vars(args).update(sglang_enable_deterministic_inference=True, load=str(directory), save=str(directory))
        if not Settings(args).given_data_source_path:
            keep_open_samples(args)  # It depends on the files in the directory.
        monkeypatch.setattr(type(self.module.GenerateState), "_instances", {})
        for module in (self.module, data_source_module()):
            monkeypatch.setattr(module, "load_tokenizer", _tokenizer)
            monkeypatch.setattr(module, "load_processor", lambda *_, **__: None)
        self.module.GenerateState(args).tokenizer = Bytes()
        monkeypatch.setattr(
            "trainer_hooks.samples.response_end.checkpoint_eos", lambda _: ()
        )  # It has other tokens than these.
        self.servers = Servers()
        # slime probes the servers with a client of its own.
        monkeypatch.setattr(httpx.AsyncHTTPTransport, "handle_async_request", self.servers.answer)
        monkeypatch.setattr(framework_module("utils.http_utils"), "_http_client", httpx.AsyncClient(trust_env=False))
        self.source = pkgutil.resolve_name(args.data_source_path)(args)
        self.events = list(events)
        REWARDED.clear()

    def log(self, kind, **fields):
        self.events.append(Event(len(self.events) + 1, 0.0, kind, fields))

    def resume(self, rollout_id):
        self.source.load(rollout_id)
        self.log("restored")
        return self

    def rollout(self, number):
        """Generate a rollout, log it and save. Return its samples."""
        self.servers.version = version = number + 1
        self.output = pkgutil.resolve_name(self.args.rollout_function_path)(self.args, number, self.source)
        by_token = [[int(-x) for x in one.rollout_log_probs or ()] for one in flattened(self.output.samples)]
        seen = [SimpleNamespace(weight_versions=versions, response_length=len(versions)) for versions in by_token]
        self.log("refit", version=version)
        checked = VersionCheck(self.args, False).check(seen, version, version, False)
        self.log("weight_versions", rollout_id=number, **checked)
        self.source.save(number)
        if hasattr(self.source, "finish_save"):
            self.source.finish_save()
        return list(chain(*self.output.samples))

    def rollouts(self, *numbers):
        """Return what is trained in each rollout, and audit the log."""
        batches = [
            [(s.index, s.tokens, s.response, s.status.value, s.reward, s.rollout_log_probs) for s in self.rollout(n)]
            for n in range(*numbers)
        ]
        assert self.problems() == []
        return batches

    def problems(self):
        rules = AheadRules(Counter())
        return [problem for event in self.events for problem in rules.see(event)]
