"""Log some of the frameworks' calls to the files that environment variables name. An import installs the hooks."""

import functools
import os
from typing import Any

import wrapt

from megatron_rollout.patches import patch

_REASON = "A test checks the calls."


@wrapt.when_imported("slime.backends.sglang_utils.sglang_engine")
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
            patch(module.SGLangEngine, name, logged(getattr(module.SGLangEngine, name)), reason=_REASON)
