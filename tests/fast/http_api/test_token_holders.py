"""Request forms that a web page could forge work with a valid token, and for nobody else."""

import httpx
import pytest
from frontend_support import FakeEngine, byte_level_tokenizer

from megatron_rollout.distributed.ports import FrontendSettings, bind_socket
from megatron_rollout.http.app import build_app, serve

VALID = "Bearer secret", "bearer secret"
FORM = {"content-type": "application/x-www-form-urlencoded"}
REQUESTS = [
    ("GET", "/release_memory_occupation", {}, b"", 405),
    ("GET", "/resume_memory_occupation", {}, b"", 405),
    ("GET", "/weights_checker", {"content-type": "application/json"}, b'{"action": "checksum"}', 405),
    ("GET", "/start_profile", {}, b"", 405),
    ("GET", "/stop_profile", {}, b"", 405),
    ("POST", "/continue_generation", FORM, b"{}", 415),
    ("POST", "/continue_generation", {"origin": "http://localhost:1"}, b"", 403),
]


@pytest.mark.parametrize("token", [None, "secret"])
def test_forgeable_requests_need_the_token(token):
    server = serve(
        build_app(FakeEngine(byte_level_tokenizer()), FrontendSettings(token=token)), bind_socket("127.0.0.1")
    )
    try:
        with httpx.Client(base_url=server.url, trust_env=False, timeout=60) as client:
            for method, path, headers, body, rejected in REQUESTS:
                for given in (None, "Bearer", "Bearer None", "Bearer wrong", "Bearer SECRET", "Basic secret", *VALID):
                    sent = headers | ({"authorization": given} if given else {})
                    status = client.request(method, path, headers=sent, content=body).status_code
                    assert status == (200 if token and given in VALID else rejected), (path, given)
    finally:
        server.stop()
