"""Ray's node table and placement groups, for tests that give a real `SlotTable` to ranks that are threads."""

from types import SimpleNamespace

from trainer_hooks.cells.supervision import hardware
from trainer_hooks.cells.supervision.hardware import SharedHardware, Slot, SlotTable
from trainer_hooks.cells.supervision.relocation import Relocation


class Nodes:
    """Gives each cell a node of its own. They are named a, b and so on, and a request waits until `add` is called."""

    def __init__(self, monkeypatch, cells, ranks):
        self._ranks = ranks
        self._alive = list("abcdefgh"[:cells])
        self._groups = [{bundle: self._alive[bundle // ranks] for bundle in range(cells * ranks)}]
        util = SimpleNamespace(
            placement_group=self._request,
            placement_group_table=lambda group: {"bundles_to_node_id": dict(self._groups[group.id])},
            remove_placement_group=lambda group: self._groups[group.id].clear(),
        )
        monkeypatch.setattr(hardware, "ray", SimpleNamespace(is_initialized=lambda: True, util=util))
        monkeypatch.setattr(hardware, "live_nodes", lambda: {name: name for name in self._alive})
        monkeypatch.setattr(hardware, "_REFRESH_S", 0.0)
        monkeypatch.setattr(SlotTable, "_probe", lambda table, slot: slot.bundle % ranks)

    def options(self, log):
        """Return the arguments with which a train group runs on these nodes."""
        relocation = Relocation(log)
        group = SimpleNamespace(id=0, bundle_specs=[{"GPU": 1}] * len(self._groups[0]))
        slots = [Slot(group, bundle, gpu=bundle % self._ranks) for bundle in self._groups[0]]
        self.table = SlotTable(slots, self._ranks, relocation.ledger.excluded_gpus)
        return dict(hardware=SharedHardware(self.table, {}), relocation=relocation)

    def of_cell(self, cell):
        return self.table.of_cell(cell)[0].node

    @property
    def is_asked_for_one(self):
        return any("" in group.values() for group in self._groups)

    def _request(self, bundles, strategy):
        self._groups.append(dict.fromkeys(range(len(bundles)), ""))
        return SimpleNamespace(id=len(self._groups) - 1, bundle_specs=bundles)

    def add(self, name):
        """Let a node join, and give it to the first group that lacks one."""
        self._alive.append(name)
        group = next(group for group in self._groups if "" in group.values())
        group.update({bundle: name for bundle, node in group.items() if not node})

    def lose(self, name):
        for group in self._groups:
            group.update({bundle: "" for bundle, node in group.items() if node == name})
        self._alive.remove(name)
        self.table.refresh(force=True)
