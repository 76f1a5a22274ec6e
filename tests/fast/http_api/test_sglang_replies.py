"""Replies hold what SGLang's clients read."""

import httpx
import pytest
from frontend_support import FakeEngine, served


@pytest.fixture(scope="module")
def http():
    with served(FakeEngine(step_s=0.01)) as handle, httpx.Client(base_url=handle.url, timeout=60) as client:
        yield client


def test_the_latency_covers_the_generation(http):
    reply = http.post("/generate", json=dict(input_ids=[5], sampling_params=dict(max_new_tokens=3)))
    assert 0.03 <= reply.json()["meta_info"]["e2e_latency"] <= reply.elapsed.total_seconds()
