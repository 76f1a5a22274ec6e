"""Find out which request fields a router drops, by sending a probe request through it to a Megatron server."""

from __future__ import annotations

import contextlib
import logging
import time
from argparse import Namespace

import httpx

from megatron_rollout.types import FIELDS_PROBE
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.slime.servers.protocols import ServedModel

logger = logging.getLogger(__name__)

#: Seconds for the router to list a server that has registered.
_LISTED_S = 30.0
_GENERATE, _CHAT = "/generate", "/v1/chat/completions"
_SHARED = dict(return_routed_experts=True, routed_experts_start_len=1, return_prompt_token_ids=True, lora_path="a")
_SCORING = dict(return_logprob=True, logprob_start_len=1, top_logprobs_num=1, token_ids_logprob=[1])
_SAMPLING = dict(sampling_seed=1, max_new_tokens=1, logit_bias={"1": 1}, custom_params={"return_top_p_token_ids": True})
_TOKENS = dict(input_ids=[1], max_completion_tokens=1, return_meta_info=True, return_token_ids=True)
#: By route, the fields of SGLang's API that rollout functions use, with valid values.
_PROBES = {
    _GENERATE: _SHARED
    | _SCORING
    | dict(text=FIELDS_PROBE, token_ids_logprob_positions=[[1]], sampling_params=_SAMPLING),
    _CHAT: _SHARED | _TOKENS | dict(model=FIELDS_PROBE, messages=[{"role": "user", "content": "a"}]),
}


def check_router(args: Namespace, model: ServedModel) -> None:
    """Warn if the run has its own rollout code, and the model's router drops request fields."""
    paths = view(args).rollout_function_path, view(args).custom_generate_function_path
    if not (custom_paths := [path for path in paths if path and not path.startswith("slime.")]):
        return
    url = f"http://{model.router_ip}:{model.router_port}"
    try:
        dropped = {route: _dropped_fields(url + route, body) for route, body in _PROBES.items()}
    except TimeoutError:
        logger.warning(
            "The router at %s forwarded no test request, so it is unknown whether it drops request fields", url
        )
        return
    if any(dropped.values()):
        fields = "; ".join(f"{', '.join(names)} on {route}" for route, names in dropped.items() if names)
        logger.warning(
            "The router drops %s. If %s sends any of these, use another router", fields, " or ".join(custom_paths)
        )


def _dropped_fields(url: str, body: dict[str, object]) -> list[str]:
    deadline = time.monotonic() + _LISTED_S
    while time.monotonic() < deadline:
        with contextlib.suppress(httpx.HTTPError, ValueError, KeyError):
            first, *arrived = httpx.post(url, json=body, timeout=_LISTED_S, trust_env=False).json()["message"].split()
            if first == FIELDS_PROBE:
                return sorted({*body, *(_SAMPLING if "sampling_params" in body else ())} - set(arrived))
        time.sleep(0.5)
    raise TimeoutError
