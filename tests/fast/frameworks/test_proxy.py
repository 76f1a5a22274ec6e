"""The frameworks call their servers through $http_proxy."""

import socket
from types import SimpleNamespace

import pytest

from trainer_hooks.frameworks.slime.servers import proxy


@pytest.mark.parametrize(("no_proxy", "outcome"), [("", "error"), ("127.0.0.1", "warning"), ("127.0.0.0/8", "")])
def test_a_proxy_between_the_nodes_is_named(no_proxy, outcome, monkeypatch, caplog):
    util = SimpleNamespace(get_node_ip_address=lambda: "127.0.0.1")
    monkeypatch.setattr(proxy, "ray", SimpleNamespace(is_initialized=lambda: True, util=util))
    monkeypatch.setattr(proxy, "live_nodes", lambda: {"head": "127.0.0.1", "worker": "127.0.0.2"})
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        monkeypatch.setenv("http_proxy", f"http://user:secret@127.0.0.1:{closed.getsockname()[1]}")
        monkeypatch.setenv("no_proxy", no_proxy)
        if outcome == "error":
            with pytest.raises(ConnectionError, match=r"proxy 127.0.0.1:\d+ \(\$http_proxy\).*\$no_proxy"):
                proxy.check_proxy()
        else:
            proxy.check_proxy()
    assert ("on 127.0.0.2 through" in caplog.text) == (outcome == "warning")
