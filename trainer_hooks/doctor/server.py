"""The server that `doctor --gpu` starts, and the calls that it makes to it."""

from __future__ import annotations

import base64
import contextlib
import json
import os
import pickle
import re
import secrets
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import httpx
from torch import Tensor

from megatron_rollout.distributed.ports import TOKEN_VARIABLE
from megatron_rollout.serve.rank_process import START_S

#: The HTTP timeout. It exceeds the server's own timeout for a command, whose error is more informative.
_CALL_S = 660.0


class ServerFailed(Exception):
    """The server did not start, or answered a call with an error."""


class NotChecked(Exception):
    """A check could not be made, for a reason that is no fault of the server."""


class Response(NamedTuple):
    """One generated response.

    `cached` counts its prompt tokens from the prefix cache, and `accepted` its accepted draft tokens. `tops` has each
    position's top logprobs as (logprob, id, text), if they were requested. `meta` is the reply's `meta_info`.
    """

    prompt: list[int]
    ids: list[int]
    logprobs: list[float]
    cached: int
    accepted: int
    tops: Sequence[Any] = ()
    meta: Mapping[str, Any] = {}
    text: str = ""


@contextlib.contextmanager
def start(flags: Sequence[str], log: Path) -> Iterator[Server]:
    """Run a server on a free local port, with its output in `log`. Raises ServerFailed if it does not start."""
    token = secrets.token_hex()
    command = [sys.executable, "-m", "megatron_rollout.serve", "--end-with-parent", *flags]
    with log.open("w") as file:
        process = subprocess.Popen(command, stdout=file, stderr=file, env=os.environ | {TOKEN_VARIABLE: token})
    try:
        deadline = time.monotonic() + 2 * START_S
        while not (url := re.search(r"^http://\S+(?=\n)", log.read_text(errors="replace"), re.MULTILINE)):
            if process.poll() is not None or time.monotonic() > deadline:
                raise ServerFailed(log.read_text(errors="replace").strip().rpartition("\n")[2] or "it did not start")
            time.sleep(0.2)
        headers = {"Authorization": f"Bearer {token}"}
        with httpx.Client(base_url=url[0], headers=headers, timeout=_CALL_S, trust_env=False) as client:
            yield Server(client)
    finally:
        process.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(60)
        process.kill()


class Server:
    """An HTTP client for the server under test. Its methods raise ServerFailed, NotChecked or httpx's errors."""

    def __init__(self, client: httpx.Client) -> None:
        self._client = client

    def call(self, route: str, body: Mapping[str, object] | None = None) -> Any:
        """Post `body`, or get `route` if there is none, and return the JSON answer."""
        answer = self._client.request("GET" if body is None else "POST", route, json=body)
        _check_status(route, answer)
        return answer.json()

    def generate(
        self,
        prompts: list[list[int]],
        tokens: int,
        halfway: Callable[[], None] | None = None,
        *,
        settings: Sequence[Mapping[str, object]] = ({"top_p": 1}, {"top_p": 0.95}),
        **fields: object,
    ) -> list[Response]:
        """Generate `tokens` tokens for each prompt, in one batch.

        `halfway` is called once, when the first response has a quarter of its tokens. A prompt's seed is its index, and
        the prompts cycle through the sampling `settings`. `fields` are added to the request. With `ignore_eos=False`
        among the settings, a response may be shorter.
        """
        shared = dict(max_new_tokens=tokens, ignore_eos=True, stream_interval=max(1, tokens // 4))
        # Otherwise logprobs may be those of the nucleus.
        plain = dict(custom_params=dict(return_top_p_token_ids=False))
        params = [shared | plain | dict(settings[i % len(settings)], sampling_seed=i) for i in range(len(prompts))]
        body: dict[str, object] = dict(input_ids=prompts, sampling_params=params, return_logprob=True)
        body["return_text_in_logprobs"] = "top_logprobs_num" in fields  # With score centering, they would be flat.
        body |= dict(return_routed_experts=False, return_indexer_topk=False) | fields
        replies = self.call("/generate", body) if halfway is None else self._streamed(body, halfway)
        responses = []
        for prompt, reply in zip(prompts, replies, strict=True):
            meta = reply["meta_info"]
            if (count := len(reply["output_ids"])) != tokens and meta["finish_reason"]["type"] != "stop":
                raise ServerFailed(
                    f"a response has {count} of the {tokens} requested tokens; finish reason: {meta['finish_reason']}"
                )
            logprobs = [entry[0] for entry in meta["output_token_logprobs"]]
            accepted, tops = meta.get("spec_accepted_drafts", 0), meta.get("output_top_logprobs", ())
            ids, cached = reply["output_ids"], meta["cached_tokens"]
            responses.append(Response(prompt, ids, logprobs, cached, accepted, tops, meta, reply["text"]))
        return responses

    def _streamed(self, body: Mapping[str, object], halfway: Callable[[], None]) -> list[Any]:
        latest: dict[int, Any] = {}
        with self._client.stream("POST", "/generate", json={**body, "stream": True}) as answer:
            _check_status("/generate", answer)
            for event in (json.loads(line[6:]) for line in answer.iter_lines() if line.startswith("data: {")):
                if "error" in event:
                    raise ServerFailed(f"/generate: {event['error']}")
                if not latest:
                    halfway()
                latest[event["index"]] = event
        return [event for _, event in sorted(latest.items())]

    def score(self, responses: Sequence[Response]) -> list[float]:
        """Return the logprobs of all tokens of `responses` from the plain forward pass, without KV cache or CUDA graphs."""
        bodies = (dict(input_ids=response.prompt + response.ids, start=len(response.prompt)) for response in responses)
        return [logprob for body in bodies for logprob in self.call("/reference_logprobs", body)["logprobs"]]

    def update(self, tensors: Mapping[str, Tensor], route: str = "/update_weights_from_tensor", **more: object) -> None:
        """Replace some weights, by their Hugging Face names. `more` has further fields of the request."""
        payload = base64.b64encode(pickle.dumps(list(tensors.items()))).decode()
        self.call(route, dict(serialized_named_tensors=[payload], **more))


def _check_status(route: str, answer: httpx.Response) -> None:
    if answer.is_error:
        answer.read()
        slow_disk = (route, answer.status_code) == ("/update_weights_from_disk", 504)
        no_room = "too little free memory to score" in answer.text
        no_grammars = answer.status_code == 400 and '"param":"regex"' in answer.text  # The tokenizer is unsupported.
        kind = NotChecked if slow_disk or no_room or no_grammars else ServerFailed
        raise kind(f"{route}: {answer.text:.400}")
