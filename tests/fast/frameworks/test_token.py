"""The frameworks' requests carry the servers' token, and lose nothing of their own."""

from trainer_hooks.frameworks.security.auth import with_token


def test_a_server_gets_the_token_as_a_header():
    options = {"headers": {"Accept": "*/*"}, "timeout": 5}
    sent = with_token("secret", "GET", "http://server/flush_cache", options)
    assert sent == {"headers": {"Accept": "*/*", "Authorization": "Bearer secret"}, "timeout": 5}
    assert options["headers"] == {"Accept": "*/*"}


def test_the_router_gets_the_token_of_a_new_server():
    sent = with_token("secret", "post", "http://router/workers", {"json": {"url": "http://server"}})
    assert sent == {"json": {"url": "http://server", "api_key": "secret"}}
