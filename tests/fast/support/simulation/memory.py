"""Who holds a GPU's memory. A trainer rank and a colocated server never fit together, and offloaded memory is unusable.

The memory has no size here, and an offload or an onload never fails.
"""


class Resident:
    """The `sleep` and `wake_up` of a framework's train actor, whose memory saver exits if either is repeated."""

    is_resident = False

    def sleep(self):
        self.require_gpu("is offloaded again")
        self.is_resident = False

    def wake_up(self):
        self.world.violate_if(self.is_resident, "a rank is onloaded twice")
        self.take_gpu()

    def take_gpu(self):
        self.is_resident = True
        check_gpu(self.world, self.worker.node, self.worker.gpu)

    def require_gpu(self, action):
        self.world.violate_if(not self.is_resident, f"an offloaded rank {action}")


def check_gpu(world, node, gpu):
    """Check a GPU on which a rank or a server has just allocated memory."""
    if world.servers is None or world.servers.have_ended:
        return
    ranks = [worker.actor for worker in node.workers.values() if worker.gpu == gpu and worker.actor and not worker.dead]
    servers = [
        server for server in world.servers.processes if (server.node, server.gpu) == (node, gpu) and server.alive
    ]
    is_shared = any(rank.is_resident for rank in ranks) and any(server.memory for server in servers)
    world.violate_if(is_shared, "a rank and a server hold the memory of one GPU")
