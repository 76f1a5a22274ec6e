"""A real engine behind the HTTP app, in the processes of a `RankPool`. `pool.run` can still reach them while they serve."""

import contextlib
from pathlib import Path

import httpx

_running = []


def step_loop():
    """Return the step loop of the server in this process."""
    return _running[-1][0]


def leader_client():
    """Return the `LeaderClient` of the server in this process."""
    return _running[-1][2]


def _start(rank, world, checkpoint, settings, options):
    from megatron_ranks import build_rank, start_loop
    from transformers import AutoTokenizer

    from megatron_rollout.distributed.ports import FrontendSettings, bind_socket
    from megatron_rollout.http.app import build_app, serve
    from megatron_rollout.http.leader import LeaderClient

    has_tokenizer = Path(checkpoint, "tokenizer_config.json").exists()
    tokenizer = AutoTokenizer.from_pretrained(checkpoint) if has_tokenizer else None
    loop = start_loop(build_rank(checkpoint, tp=world // options.get("pp", 1), tokenizer=tokenizer, **options))
    server = client = None
    if rank == 0:
        client = LeaderClient(loop)
        server = serve(build_app(client, FrontendSettings(**settings)), bind_socket("127.0.0.1"))
    _running.append((loop, server, client))
    return server and server.url


def _stop(rank, world):
    loop, server, _ = _running.pop()
    if server:
        loop.abort(None)
        server.stop(120)
        loop.call("exit")
    loop.join(120)


def cache_of(blocks, checkpoint):
    """Return the option that gives one rank a KV cache of so many blocks of 16 tokens."""
    from megatron_rollout.engine.cache.cache_size import kv_bytes_per_token
    from megatron_rollout.model.hf_config import read_architecture

    per_token = kv_bytes_per_token(read_architecture(str(checkpoint)), tp=1, pp=1, dtype="float32")
    return dict(buffer_size_gb=(blocks + 1) * 16 * per_token / 2**30)


@contextlib.contextmanager
def rank_server(pool, checkpoint, settings=None, **options):
    """Serve on all processes of `pool`, and yield a client.

    `settings` are fields of `FrontendSettings`, and `options` are arguments of `build_rank`. TP takes what PP leaves.
    """
    url = pool.run(_start, str(checkpoint), settings or {}, options)[0]
    try:
        with httpx.Client(base_url=url, trust_env=False, limits=httpx.Limits(max_connections=None)) as client:
            yield client
    finally:
        pool.run(_stop)
