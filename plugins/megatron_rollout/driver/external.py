"""Use an external SGLang server as a rollout cell.

`ExternalEngine` has the interface of a cell's leader, so routing, heartbeats, refits and the event log work unchanged.
Weights are transferred through a shared directory and `/update_weights_from_disk`.
"""

from __future__ import annotations

import base64
import logging
import os
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from queue import SimpleQueue
from typing import Any

import httpx

from megatron_rollout.distributed.ports import ADMIN_TOKEN_VARIABLE, TOKEN_VARIABLE
from megatron_rollout.refit.version_labels import as_number
from megatron_rollout.runtime.directories import directory_of
from megatron_rollout.runtime.ray_utils import own_host, ray
from megatron_rollout.runtime.threads import take_all, wait_until
from megatron_rollout.types import CellFailed, GenerationOutput, GenerationRequest, Item, RolloutSpec

logger = logging.getLogger(__name__)

_POLL_S = 0.05
_CONTROL_S = 600.0
#: Seconds without a finished sample before a busy server gets a health check, and the timeout of that check.
_QUIET_S, _HEALTH_S = 60.0, 30.0
#: Maximum concurrent requests, with one thread each. `Generation` sends fewer than this.
_MAX_CONCURRENT_REQUESTS = 4096
#: The sampling parameters that SGLang takes under the same name and with the same value.
_SAME_OPTIONS = ("temperature", "top_p", "ignore_eos", "repetition_penalty", "frequency_penalty", "presence_penalty")


class ServerRefused(RuntimeError):
    """The server returned an error. The message has the route, the status and the response body."""


class ExternalEngine:
    """A proxy actor that implements the driver-facing methods of `RolloutWorker` over HTTP.

    `url` may also be "host:port". `token` is the server's bearer token, if it needs one.
    """

    def __init__(self, url: str, token: str | None = None) -> None:
        self.url = url if "://" in url else f"http://{url}"
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        # Keep-alive is off. SGLang closes an idle connection after 5 s, and a request that reused it at that moment
        # would make the server look dead.
        limits = httpx.Limits(max_connections=None, max_keepalive_connections=0)
        self._client = httpx.Client(base_url=self.url, headers=headers, trust_env=False, limits=limits)
        self._samples = ThreadPoolExecutor(_MAX_CONCURRENT_REQUESTS)
        self._outbox: SimpleQueue[Item] = SimpleQueue()
        self._directory = ""
        self._completed = 0
        self._generating: set[str] = set()
        self._heard = time.monotonic()
        self._wants_experts = False
        #: The server's `--watchdog-timeout` for one step, in seconds, or 0 if it is unknown.
        self._step_s = 0.0
        self._failing_since: float | None = None

    # -- lifecycle -----------------------------------------------------------------------------------------------------

    def identity(self) -> tuple[str, int]:
        return own_host(), os.getpid()

    def serve_world_store(self, timeout_s: float = 600.0) -> tuple[str, int]:
        """Return a dummy address. An external server forms its own process group, so it needs no rendezvous store."""
        return "", 0

    def join_world(self, host: str, port: int, rank: int, world_size: int, timeout_s: float = 600.0) -> None:
        """Do nothing, because an external server forms its own process group."""

    def start_rollout(self, spec: RolloutSpec, *, cell: int, timeout_s: float = 600.0, seed: int = 1) -> None:
        """Wait until `/health_generate` succeeds, or raise TimeoutError. Other routes respond even if the engine hangs."""
        self._wants_experts = spec.engine.return_routed_experts
        deadline = time.monotonic() + timeout_s
        while True:
            try:
                answer = self._client.get("/health_generate", timeout=_HEALTH_S)
                if answer.status_code == 200:
                    self._read_step_limit()
                    return
                last_error = f"{answer.status_code}: {answer.text[:200]}"
            except httpx.TransportError as error:
                last_error = f"{type(error).__name__}: {error}"
            if time.monotonic() > deadline:
                raise TimeoutError(
                    f"the SGLang server at {self.url} did not answer within {timeout_s:g} s: {last_error}"
                )
            time.sleep(0.5)

    def _read_step_limit(self) -> None:
        try:
            info = self._client.get("/get_server_info", timeout=_HEALTH_S).raise_for_status().json()
            self._step_s = float(info.get("watchdog_timeout") or 0.0)
        except (httpx.HTTPError, ValueError) as error:
            logger.warning(
                "%s did not report its --watchdog-timeout, so it counts as dead after one failed health check: %r",
                self.url,
                error,
            )

    def beat(self) -> tuple[int, str, str]:
        """Return a heartbeat whose progress counter is the number of finished samples.

        The heartbeat does not contact the external server. It is `collect` that detects the server's death.
        """
        return self._completed, "idle", ""

    # -- samples ------------------------------------------------------------------------------------------------

    def submit(self, requests: list[GenerationRequest], stream: bool = False) -> None:
        """Queue requests. `stream` is ignored, and only complete outputs are returned."""
        for request in requests:
            self._generating.add(request.request_id)
            self._samples.submit(self._generate, request)

    def _generate(self, request: GenerationRequest) -> None:
        try:
            experts = {"return_routed_experts": True} if self._wants_experts else {}
            output = output_of(request, self._post("/generate", payload(request) | experts, timeout_s=None))
            if self._wants_experts and output.routed_experts is None:
                raise ServerRefused(
                    "the server returned no routed_experts; start it with --enable-return-routed-experts"
                )
            self._completed += 1
            item: Item = output
        except httpx.TransportError as cause:
            item = self._failed(cause)
        except (KeyError, TypeError, ValueError, ServerRefused) as cause:
            item = request.ended("error", error=f"{self.url}: generation failed: {type(cause).__name__}: {cause}")
        finally:
            self._generating.discard(request.request_id)
        self._outbox.put(item)

    def _failed(self, cause: Exception) -> CellFailed:
        reason = str(cause).partition("\n")[0]
        return CellFailed(f"the SGLang server at {self.url}: {type(cause).__name__}: {reason}")

    def collect(self, max_wait_s: float = 5.0) -> list[Item]:
        """Return the results since the last call. A server that hangs is reported as failed."""
        items = take_all(self._outbox, max_wait_s)
        if not items and self._generating:
            if time.monotonic() - self._heard <= min(_QUIET_S, self._step_s or _QUIET_S):
                return []
            try:
                self._client.get("/health_generate", timeout=_HEALTH_S).raise_for_status()
            except httpx.HTTPError as cause:
                return [] if self._may_be_in_a_step(cause) else [self._failed(cause)]
        self._heard = time.monotonic()
        self._failing_since = None
        return items

    def _may_be_in_a_step(self, failed_check: httpx.HTTPError) -> bool:
        """Return whether a failed health check may only mean that the SGLang server is in a slow step.

        SGLang fails the check after 20 s, but a step that compiles kernels takes longer. So error responses are
        tolerated until the server's own watchdog timeout.
        """
        self._failing_since = self._failing_since or time.monotonic()
        return isinstance(failed_check, httpx.HTTPStatusError) and time.monotonic() - self._failing_since < self._step_s

    def abort(self, request_ids: list[str]) -> None:
        """Abort requests. `collect` returns their partial outputs."""
        for request_id in request_ids:
            self._post("/abort_request", {"rid": request_id})

    # -- commands -----------------------------------------------------------------------------------------------

    def call(self, command: str, deadline_s: float = 120.0, **arguments: Any) -> Any:
        """Run the equivalent of a `RolloutRank` command. Raise ValueError if there is none."""
        known: dict[str, Callable[..., Any]] = {
            "join_refit_group": self._join_refit_group,
            "refit": self._refit,
            "checksum": self._checksums,
            # The server does not share its GPUs, and it pauses by itself during a weight update.
            **dict.fromkeys(("pause", "resume", "suspend", "resume_memory", "drop_prefix_cache"), lambda **_: None),
        }
        if command not in known:
            raise ValueError(f"an external SGLang server has no command {command!r}")
        return known[command](**arguments)

    def _checksums(self) -> dict[str, str]:
        """Return the checksums of the tensors that the built-in trainer has, without a vision encoder's or an MTP head's."""
        answer = self._post("/weights_checker", {"action": "checksum"})
        return {name: value for name, value in answer["checksums"].items() if name not in answer.get("optional", ())}

    def _join_refit_group(self, *, transport: str, group: Mapping[str, Any], **_: Any) -> None:
        if transport != "disk":
            raise ValueError(f"external SGLang servers need the refit transport disk, got {transport}")
        self._directory = group["directory"]

    def _refit(self, version: int, within_s: float = _CONTROL_S) -> None:
        """Wait until this weight version is on disk, and then make the server load it."""
        path = directory_of(self._directory, version)
        if not wait_until(path.is_dir, within_s, _POLL_S):
            raise TimeoutError(f"weight version {version} did not appear in {self._directory} within {within_s:g} s")
        body = {"model_path": str(path), "weight_version": str(version)}
        answer = self._post("/update_weights_from_disk", body)
        if answer.get("success") is False:
            raise ServerRefused(f"/update_weights_from_disk on {self.url}: {answer.get('message')}")

    def abort_refit(self, name: str, reason: str) -> None:
        """Do nothing. An external server gets its weights from disk, so there is no collective to abort."""

    def _post(self, path: str, body: dict[str, Any], timeout_s: float | None = _CONTROL_S) -> dict[str, Any]:
        answer = self._client.post(path, json=body, timeout=timeout_s)
        if answer.is_error:
            raise ServerRefused(f"{path} on {self.url}: {answer.status_code}: {answer.text[:500]}")
        return answer.json() if answer.content else {}  # SGLang's response to an abort is empty.


def external_engine(address: str) -> Any:
    """Create the proxy actor for the server at `address`, with the token that the environment has."""
    actor = ray.remote(num_cpus=0, max_concurrency=8, max_restarts=0, concurrency_groups={"health": 2})(ExternalEngine)
    return actor.remote(address, os.environ.get(TOKEN_VARIABLE) or os.environ.get(ADMIN_TOKEN_VARIABLE) or None)


def payload(request: GenerationRequest) -> dict[str, Any]:
    """Build the body of a `/generate` request. A resumed sample appends its partial output to the prompt."""
    if request.images:
        raise ValueError("images cannot be sent to an external server; use Megatron servers")
    sampling = request.sampling
    if sampling.reasoning_state != "none" or (sampling.constrained and request.output_ids):
        raise ValueError("an external server cannot resume a grammar or limit reasoning; use Megatron servers")
    optional = {
        "min_p": sampling.min_p or None,
        "logit_bias": {str(token): bias for token, bias in sampling.logit_bias} or None,
        "json_schema": sampling.json_schema,
        "regex": sampling.regex,
        "ebnf": sampling.grammar,
        "sampling_seed": None if sampling.seed is None else sampling.seed % (1 << 31),
    }
    return {
        "rid": request.request_id,
        "input_ids": [*request.prompt_ids, *request.output_ids],
        "sampling_params": {
            **{name: getattr(sampling, name) for name in _SAME_OPTIONS},
            "top_k": sampling.top_k or -1,
            "max_new_tokens": sampling.max_new_tokens - len(request.output_ids),
            "stop": list(sampling.stop),
            "stop_token_ids": list(sampling.stop_token_ids),
            "min_new_tokens": max(sampling.min_new_tokens - len(request.output_ids), 0),
            "no_stop_trim": True,
            **{name: value for name, value in optional.items() if value is not None},
        },
        "return_logprob": True,
        **({"extra_key": request.cache_salt} if request.cache_salt else {}),
    }


def output_of(request: GenerationRequest, answer: dict[str, Any]) -> GenerationOutput:
    """Convert a `/generate` response to an output. Raise KeyError if it lacks the logprobs that training needs."""
    meta = answer["meta_info"]
    entries = meta["output_token_logprobs"]
    finish = meta["finish_reason"] or {"type": "abort"}
    start = len(request.output_ids)
    experts = meta.get("routed_experts")
    # Older releases of SGLang send one version per sample. A label that is no number, such as "default", counts as 0.
    spans = meta.get("weight_versions") or [{"start": 0, "version": meta.get("weight_version", "")}]
    return GenerationOutput(
        request_id=request.request_id,
        prompt_ids=request.prompt_ids,
        output_ids=(*request.output_ids, *(int(entry[1]) for entry in entries)),
        logprobs=(*request.logprobs, *(float(entry[0]) for entry in entries)),
        weight_versions=(
            *request.weight_versions,
            *((start + int(span["start"]), as_number(str(span["version"])) or 0) for span in spans if entries),
        ),
        finish_reason=finish["type"],
        matched_stop=finish.get("matched"),
        cached_tokens=int(meta.get("cached_tokens", 0)),
        routed_experts=None if experts is None else base64.b64decode(experts),
    )
