"""Find the servers and cells that make a weight update fail, by sending the weights to some of the servers.

In a network partition, every failed attempt lasts until a timeout of minutes. So these searches keep the failures few.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Hashable, Sequence

from trainer_hooks.cells.supervision.fleet import Cell
from trainer_hooks.frameworks.slime.servers.control import RolloutServer


def try_alone(
    senders: Sequence[Cell],
    servers: Sequence[RolloutServer],
    probe: Callable[[Cell, Sequence[RolloutServer]], Exception | None],
) -> tuple[dict[int, Exception], set[Cell]]:
    """Send to one server at a time, beginning with the sender that has last succeeded.

    Returns:
        The errors of the servers that no sender can update, and the senders that have failed where another has not.
    """
    refusals: dict[int, Exception] = {}
    outdone: set[Cell] = set()
    order = list(dict.fromkeys(senders))
    for server in servers:
        for place, sender in enumerate(order):
            if (failure := probe(sender, [server])) is None:
                refusals.pop(server.number, None)
                outdone.update(order[:place])
                order = order[place:] + order[:place]
                break
            refusals[server.number] = failure
    return refusals, outdone


def find_misfits(
    group: Sequence[RolloutServer],
    nodes_of: Callable[[int], Hashable],
    fails: Callable[[Sequence[RolloutServer]], bool],
    *,
    backward: bool,
) -> Sequence[RolloutServer]:
    """Return the servers that break a broadcast, although each accepts the weights alone.

    Those are all servers of a node, unless they fail among themselves. Of two nodes that cannot reach each other, the
    one with earlier failures is blamed, or else the one with fewer servers.

    Args:
        group: Servers whose joint broadcast has failed.
        nodes_of: Returns where a server runs, by its number.
        fails: Sends the weights to some servers, and returns whether that has failed.
        backward: Search in the opposite order. If one node is cut off from several, and a search has returned one of
            those, this finds the node itself.
    """
    by_node: dict[Hashable, list[RolloutServer]] = defaultdict(list)
    for server in sorted(group, key=lambda server: server.has_failed):
        by_node[nodes_of(server.number)].append(server)
    nodes = sorted(by_node.values(), key=len, reverse=True)
    if backward:
        nodes.reverse()
    nodes.sort(key=lambda servers: any(server.has_failed for server in servers))
    suspects = _first_misfit(nodes, fails)
    if len(suspects) == 1 or (suspects is not nodes[0] and not fails(suspects)):
        return suspects
    return _first_misfit([[server] for server in suspects], fails)


def _first_misfit(
    parts: Sequence[list[RolloutServer]], fails: Callable[[Sequence[RolloutServer]], bool]
) -> list[RolloutServer]:
    """Binary-search `parts`, which fail together, for the first one that fails together with those before it."""

    def fails_up_to(last: int) -> bool:
        return fails([server for part in parts[: last + 1] for server in part])

    return parts[bisect_left(range(len(parts) - 1), True, key=fails_up_to)]
