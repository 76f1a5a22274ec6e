"""While no server is left, the requests of every HTTP client that the frameworks' examples use wait in the manager."""

import asyncio

import aiohttp
import httpx
import httpx2
import openai
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from trainer_hooks.frameworks.slime.servers.router import hold_requests

pytestmark = pytest.mark.only("slime")


def test_each_client_waits_before_it_sends(monkeypatch):
    for client, method in (
        (httpx.AsyncClient, "send"),
        (httpx2.AsyncClient, "send"),
        (aiohttp.ClientSession, "_request"),
    ):
        monkeypatch.setattr(client, method, getattr(client, method))
    seen = []

    async def wait(url):
        seen.append((url.host, url.port))

    async def answer(request):
        seen.append("sent")
        return web.json_response({"data": []})

    async def run():
        app = web.Application()
        app.router.add_route("*", "/{path:.*}", answer)
        async with TestServer(app, host="127.0.0.1") as server:
            url = f"http://127.0.0.1:{server.port}"
            async with httpx.AsyncClient() as plain, aiohttp.ClientSession(url) as session:
                await plain.post(f"{url}/generate")
                async with session.post("/generate", json={}):
                    await openai.AsyncOpenAI(base_url=url, api_key="none").models.list()
            return server.port

    hold_requests(wait)
    port = asyncio.run(run())
    assert seen == [("127.0.0.1", port), "sent"] * 3
