"""Print whether litellm, LangChain and verifiers recognize a full context, by library and route, as JSON.

python overflow_clients.py URL
"""

import json
import os
import sys

os.environ.update(LITELLM_LOCAL_MODEL_COST_MAP="True", LANGSMITH_TRACING="false", HF_HUB_OFFLINE="1", DO_NOT_TRACK="1")


def only_loopback(event, given):
    host = {"socket.connect": lambda: given[1][0], "socket.getaddrinfo": lambda: given[0]}.get(
        event, lambda: "127.0.0.1"
    )()
    if host not in ("127.0.0.1", b"127.0.0.1"):
        raise OSError(f"a library tried to reach {host}")


sys.addaudithook(only_loopback)

import litellm  # noqa: E402
import openai  # noqa: E402
from langchain_core.exceptions import ContextOverflowError  # noqa: E402
from langchain_openai import ChatOpenAI  # noqa: E402
from verifiers.v1.harnesses.utils.compaction import is_context_overflow  # noqa: E402

litellm.telemetry, litellm.suppress_debug_info = False, True
URL, TEXT = f"{sys.argv[1]}/v1", "a" * 600
MESSAGES = [{"role": "user", "content": TEXT}]
LITELLM = dict(api_base=URL, api_key="none", max_retries=0)
client = openai.OpenAI(base_url=URL, api_key="none", max_retries=0)
chat = ChatOpenAI(model="m", base_url=URL, api_key="none", max_retries=0)
RECOGNIZES = {
    "litellm": lambda error: isinstance(error, litellm.ContextWindowExceededError),
    "LangChain": lambda error: isinstance(error, ContextOverflowError),
    "verifiers": is_context_overflow,
}
CALLS = {
    "litellm chat": lambda stream: litellm.completion("openai/m", MESSAGES, stream=stream, **LITELLM),
    "litellm completion": lambda stream: litellm.text_completion(
        TEXT, "text-completion-openai/m", stream=stream, **LITELLM
    ),
    "LangChain chat": lambda stream: chat.stream(TEXT) if stream else chat.invoke(TEXT),
    "verifiers chat": lambda stream: client.chat.completions.create(model="m", messages=MESSAGES, stream=stream),
    "verifiers completion": lambda stream: client.completions.create(model="m", prompt=TEXT, stream=stream),
}
found = {}
for name, call in CALLS.items():
    for stream in (False, True):
        try:
            found[f"{name}, stream={stream}"] = repr(list(call(stream)))
        except Exception as error:
            found[f"{name}, stream={stream}"] = RECOGNIZES[name.split()[0]](error) or repr(error)
print(json.dumps(found))
