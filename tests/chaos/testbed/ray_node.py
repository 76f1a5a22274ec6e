"""Start one node of a test cluster, without Ray's dashboard and API server."""

from __future__ import annotations

import signal
from typing import Any

from ray.cluster_utils import Cluster

from megatron_rollout.patches import patched
from megatron_rollout.runtime.placement import without_api_server


def add_node(cluster: Cluster, address: str, **options: Any) -> Any:
    """Start a node on this address. `options` are those of `Cluster.add_node`."""
    on_sigterm = signal.getsignal(signal.SIGTERM)
    reason = "The chaos testbed starts faster without Ray's dashboard."
    no_dashboard = patched("ray._private.utils", "get_dashboard_dependency_error", ImportError, reason=reason)
    with no_dashboard, without_api_server():
        node = cluster.add_node(
            node_ip_address=address, include_dashboard=False, no_monitor=True, object_store_memory=100 << 20, **options
        )
    signal.signal(signal.SIGTERM, on_sigterm)  # Ray's handler drains the node for 30 s before anything ends.
    return node
