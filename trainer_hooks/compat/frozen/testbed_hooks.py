"""The functions that the chaos testbed's `no_gpu.py` had up to 5eb94af, and that only tests used."""

from __future__ import annotations

import functools
import importlib
import os
from typing import Any

from trainer_hooks.chaos.testbed.no_gpu import FRAMEWORK, _stand_in


def framework_module(name: str) -> Any:
    """Import the module `name` of this environment's RL framework."""
    return importlib.import_module(f"{FRAMEWORK}.{name}")


def say_what_is_given_back(module: Any) -> None:
    """Log the free GPU memory before and after each offload and onload of a server to $GPU_MEMORY_LOG."""
    import torch

    def logged(call: Any) -> Any:
        @functools.wraps(call)
        def wrapper(engine: Any, **tags: Any) -> Any:
            before = torch.cuda.mem_get_info()[0]
            answer = call(engine, **tags)
            with open(path, "a") as log:
                print(call.__name__, before, torch.cuda.mem_get_info()[0], *tags.get("tags", ()), file=log)
            return answer

        return wrapper

    if path := os.environ.get("GPU_MEMORY_LOG", ""):
        for name in ("release_memory_occupation", "resume_memory_occupation"):
            _stand_in(module.SGLangEngine, name, logged(getattr(module.SGLangEngine, name)))


def say_what_is_asked(_: Any) -> None:
    """Log the port, path and status of each of Miles' requests to $REQUEST_LOG."""
    import httpx

    async def logged(client: Any, request: Any, **options: Any) -> Any:
        answer = await send(client, request, **options)
        with open(path, "a") as log:
            print(request.url.port, request.url.path, answer.status_code, file=log)
        return answer

    if path := os.environ.get("REQUEST_LOG", ""):
        send = _stand_in(httpx.AsyncClient, "send", logged)
