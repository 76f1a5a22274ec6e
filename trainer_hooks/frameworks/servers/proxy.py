"""The frameworks and their router call the run's own servers through $http_proxy. Say so before that fails."""

from __future__ import annotations

import logging
import os
from urllib.parse import urlsplit

from megatron_rollout.distributed.ports import base_url
from megatron_rollout.ray_utils import ray
from trainer_hooks.cells.supervision.hardware import live_nodes
from trainer_hooks.frameworks.servers.process import refuses

logger = logging.getLogger(__name__)

#: In the order in which they take precedence.
_VARIABLES = "http_proxy", "HTTP_PROXY", "all_proxy", "ALL_PROXY"


def check_proxy() -> None:
    """Warn if calls to a node would go through a proxy.

    Raises:
        ConnectionError: That proxy refuses connections, and this node, which gets the router, is among them.
    """
    if (variable := next(filter(os.environ.get, _VARIABLES), None)) is None or not ray.is_initialized():
        return
    from requests.utils import should_bypass_proxies  # The frameworks call the servers with this library.

    nodes = sorted({one for one in live_nodes().values() if not should_bypass_proxies(base_url(one, 80), None)})
    if not nodes:
        return
    given = os.environ[variable]
    proxy = urlsplit(given if "://" in given else f"http://{given}").netloc.rpartition("@")[2]  # Without its password.
    problem = f"the framework calls its servers on {', '.join(nodes)} through the proxy {proxy} (${variable})"
    remedy = "Add the addresses of all nodes to $no_proxy wherever Ray starts."
    if ray.util.get_node_ip_address() in nodes and refuses(f"http://{proxy}"):
        raise ConnectionError(f"{problem}, which refuses connections. {remedy}")
    logger.warning("If the servers do not come up, note that %s. %s", problem, remedy)
