"""Reserve TCP ports for servers that start later, and describe where a server listens.

A held port is bound but not listening, so clients are refused at once and other programs cannot take it. The server
binds the same port with `SO_REUSEPORT`, from any process of the same user.
"""

from __future__ import annotations

import errno
import os
import socket
from dataclasses import dataclass, field
from ipaddress import ip_address

#: The environment variables from which standalone servers and their clients read the tokens.
TOKEN_VARIABLE = "MEGATRON_ROLLOUT_TOKEN"
ADMIN_TOKEN_VARIABLE = "MEGATRON_ROLLOUT_ADMIN_TOKEN"


@dataclass(frozen=True)
class FrontendSettings:
    """The settings of a cell's HTTP server. Raises ValueError for invalid ones.

    Attributes:
        host: The address to bind. Set a token for any address but loopback.
        token: The bearer token that calls must present.
        admin_token: If set, calls that change the cell or read other callers' text must present this token instead.
        separate_reasoning: Whether chat responses put reasoning in `reasoning_content`.
        chat_template: Replaces the tokenizer's template.
        tool_call_parser: The tool call format, or "auto" to detect it from each response.
        request_timeout_s: How long a call waits while the engine takes no step, before it gets a 504. None means one hour.
        return_top_p_token_ids: Whether `/generate` answers all top-p requests with nuclei, as slime expects.
        max_new_tokens: If set, no response is longer, whatever its request asks for.
        scale_prompt_logprobs: Whether the sampling temperature scales prompt logprobs.
        score_centering: Whether `/generate` answers with the binary logprobs that slime's score centering expects.
        served_model_name: The model's name in responses. The default is that of its directory.
        await_weights: Whether generation calls get a 503 until the first weight update.
        inline_reasoning: With `separate_reasoning`, return reasoning in the content instead, with the prompt's `<think>`.
        health_timeout_s: How long `/health_generate` waits for a step to end, before it gets a 504. None means 20 s.
        openai_as_sglang: Whether the OpenAI routes read messages and `top_p` as SGLang's do. `/generate` always does.
        logprobs_in_nucleus: The value of that field of `SamplingParams` on the OpenAI routes.
    """

    host: str = "127.0.0.1"
    token: str | None = field(default=None, repr=False)
    admin_token: str | None = field(default=None, repr=False)
    separate_reasoning: bool = False
    chat_template: str | None = None
    tool_call_parser: str = "auto"
    request_timeout_s: float | None = None
    return_top_p_token_ids: bool = False
    scale_prompt_logprobs: bool = False
    score_centering: bool = False
    served_model_name: str | None = None
    await_weights: bool = False
    inline_reasoning: bool = False
    health_timeout_s: float | None = None
    openai_as_sglang: bool = True
    max_new_tokens: int | None = None
    logprobs_in_nucleus: bool = False

    def __post_init__(self) -> None:
        if self.request_timeout_s is not None and not 0 < self.request_timeout_s < float("inf"):
            raise ValueError(f"the request timeout must be a positive number of seconds, got {self.request_timeout_s}")
        for name in ("token", "admin_token"):
            token = getattr(self, name)
            if token is not None and (not token.strip() or not token.isascii()):
                raise ValueError(f"{name} must be non-empty ASCII")


def is_loopback(host: str) -> bool:
    """Return whether `host` is a loopback address or "localhost". Other names are not resolved."""
    name = host.strip("[]").lower()
    try:
        address = ip_address(name)
    except ValueError:
        return name == "localhost"
    return (getattr(address, "ipv4_mapped", None) or address).is_loopback


def base_url(host: str, port: int, path: str = "") -> str:
    """Return `http://host:port/path`, with brackets around an IPv6 address."""
    bare = host.strip("[]")
    return f"http://[{bare}]:{port}{path}" if ":" in bare else f"http://{bare}:{port}{path}"


def bind_socket(host: str, port: int = 0, *, reserved: bool = False) -> socket.socket:
    """Bind a TCP socket exclusively, without listening.

    A `port` of 0 is any free one. With `reserved`, it may be a port that a `HeldPort` holds.

    Raises:
        OSError: The address cannot be bound.
        ValueError: `port` is out of range.
    """
    if not 0 <= port < 2**16:  # getaddrinfo would silently wrap it modulo 2**16.
        raise ValueError(f"port must be in [0, 65535], got {port}")
    family, kind, proto, _, address = socket.getaddrinfo(
        host.strip("[]"), port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE | socket.AI_NUMERICSERV
    )[0]
    sock = socket.socket(family, kind, proto)
    try:
        if reserved and answers(address):  # SO_REUSEPORT would let two servers share the port.
            raise OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE))
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, reserved)
        if family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        try:
            sock.bind(address)
        except OSError:
            # A restarted server must rebind its port while old connections are in TIME_WAIT. The flag is set only for
            # that case, because two sockets with it can share a port as long as neither listens, and some kernels
            # remember that the first socket had it.
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.bind(address)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 0)
    except OSError as error:
        sock.close()
        where = base_url(host, port).removeprefix("http://")
        raise OSError(error.errno, f"cannot bind {where}: {os.strerror(error.errno or errno.EIO)}") from error
    return sock


def answers(address: tuple[object, ...]) -> bool:
    """Return whether a server accepts TCP connections at the socket address `address`."""
    try:
        socket.create_connection((str(address[0]), address[1]), timeout=1.0).close()  # type: ignore[arg-type]
    except OSError:
        return False
    return True


class HeldPort:
    """Hold a port (0: any free one) until `close`, for a server that calls `bind_socket(..., reserved=True)`."""

    def __init__(self, host: str = "127.0.0.1", port: int = 0) -> None:
        self.host = host.strip("[]")
        self._sock = bind_socket(host, port)
        self.port: int = self._sock.getsockname()[1]
        self.url = base_url(host, self.port)
        # Setting this after the bind ensures that the port was free.
        self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)

    def close(self) -> None:
        """Release the port. Idempotent."""
        self._sock.close()
