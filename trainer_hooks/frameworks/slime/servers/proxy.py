"""Warn early if $http_proxy would send the frameworks' and the router's calls to the run's own servers through a proxy."""

from __future__ import annotations

import logging
import os
from urllib.parse import urlsplit

from megatron_rollout.distributed.ports import base_url
from megatron_rollout.runtime.ray_utils import ray
from trainer_hooks.cells.supervision.hardware import live_nodes
from trainer_hooks.frameworks.slime.servers.process import refuses

logger = logging.getLogger(__name__)

#: In the order in which they take precedence.
_VARIABLES = "http_proxy", "HTTP_PROXY", "all_proxy", "ALL_PROXY"


def check_proxy() -> None:
    """Warn if HTTP calls to a node of the Ray cluster would go through a proxy.

    Raises:
        ConnectionError: The proxy refuses connections, and would be used for calls to this node, where the router runs.
    """
    if (variable := next(filter(os.environ.get, _VARIABLES), None)) is None or not ray.is_initialized():
        return
    from requests.utils import should_bypass_proxies  # The frameworks call the servers with this library.

    nodes = sorted(
        {address for address in live_nodes().values() if not should_bypass_proxies(base_url(address, 80), None)}
    )
    if not nodes:
        return
    proxy_url = os.environ[variable]
    location = urlsplit(proxy_url if "://" in proxy_url else f"http://{proxy_url}").netloc
    proxy = location.rpartition("@")[2]  # Without its password.
    problem = f"the framework calls its servers on {', '.join(nodes)} through the proxy {proxy} (${variable})"
    remedy = "Add the addresses of all nodes to $no_proxy wherever Ray starts."
    if ray.util.get_node_ip_address() in nodes and refuses(f"http://{proxy}"):
        raise ConnectionError(f"{problem}, which refuses connections. {remedy}")
    logger.warning("If the servers do not come up, note that %s. %s", problem, remedy)
