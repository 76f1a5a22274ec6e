"""The simulation's disks. They hold real files, so that the product reads them with its own code."""

import contextlib
import errno
import os
from pathlib import Path

from simulation import kernel

TRACKER = "latest_checkpointed_iteration.txt"
#: What a start raises while no node can reach the storage.
UNREADABLE_MODEL = "the model directory cannot be read"
#: The faults in which a write waits. With the last, only the workers' mounts hang, and the driver can write.
_STALLS = "stalled", "absent", "mounts_stalled"


class InjectedError(OSError):
    """An error that the framework would meet without cells too."""


class Storage:
    """The checkpoints and the event log, with the times until which each kind of fault lasts."""

    def __init__(self, root):
        self.output_dir = Path(root, "output")
        self.save_dir = Path(root, "save")
        self.save_dir.mkdir()
        self._hidden_dir = Path(root, "unmounted")
        self.until = dict.fromkeys(
            ("log_full", "log_unsynced", "save_full", "stalled", "slow", "absent", "outage", "mounts_stalled"), 0.0
        )
        #: The newest rollout whose checkpoint was ever complete.
        self.newest = None
        self._descriptors = set()
        #: The descriptors whose lock NFS has taken. They fail until they are closed.
        self._revoked = set()

    def has(self, fault):
        return self.until[fault] > kernel.now()

    def answers(self):
        """Return whether the driver could write beside the checkpoints."""
        return not any(map(self.has, ("stalled", "absent", "save_full")))

    def fail(self, fault, seconds):
        if fault == "absent":
            if self.has(fault):
                return
            self.save_dir.rename(self._hidden_dir)
            kernel.current.later(seconds - 1e-3, lambda: self._hidden_dir.rename(self.save_dir))
        self.until[fault] = max(self.until[fault], kernel.now() + seconds)

    def lose_locks(self):
        self._revoked = set(self._descriptors)

    def damage(self, rollout):
        """Leave only the first bytes of one of a checkpoint's files, as an interrupted copy does."""
        self._archive(rollout).write_bytes(b"PK\x03\x04")

    def is_damaged(self, rollout):
        return rollout is not None and self._archive(rollout).exists()

    def _archive(self, rollout):
        return self.checkpoint_dir / f"iter_{rollout:07d}/common.pt"

    @property
    def checkpoint_dir(self):
        """Where the checkpoints are, whether or not the run can see them."""
        return self._hidden_dir if self._hidden_dir.exists() else self.save_dir

    # These replace functions of `os` in the event log.

    def open(self, *args):
        descriptor = os.open(*args)
        self._descriptors.add(descriptor)
        return descriptor

    def close(self, descriptor):
        self._descriptors.remove(descriptor)
        self._revoked.discard(descriptor)
        os.close(descriptor)

    def write(self, descriptor, data):
        if kernel.current.stopped:
            raise kernel.Stopped
        if descriptor in self._revoked:
            raise OSError(errno.EIO, "Input/output error")
        if self.has("log_full"):
            os.write(descriptor, data[: len(data) // 2])
            raise OSError(errno.ENOSPC, "No space left on device")
        return os.write(descriptor, data)

    def fsync(self, descriptor):
        if self.has("log_unsynced") and not os.path.isdir(descriptor):
            raise OSError(errno.EDQUOT, "Disk quota exceeded")

    def __getattr__(self, name):
        return getattr(os, name)

    def close_all(self):
        """Release the files of a driver that has died."""
        for descriptor in list(self._descriptors):
            self.close(descriptor)

    # Megatron's distributed checkpoints.

    def write_file(self, name, text, seconds, pieces=1):
        """Truncate a file, and then fill it. The thread can be killed in between."""
        path = self.save_dir / name
        for piece in range(pieces + 1):
            while (stall_s := max(self.until[fault] for fault in _STALLS) - kernel.now()) > 0:
                kernel.sleep(stall_s)
            if piece and self.has("save_full"):
                raise InjectedError(errno.ENOSPC, "No space left on device")
            path.parent.mkdir(exist_ok=True)
            path.write_text(text[: len(text) * piece // pieces])
            os.utime(path, (kernel.now(), kernel.now()))
            if piece < pieces:
                kernel.sleep(25.0 if self.has("slow") else seconds / pieces)

    def write_shard(self, rollout, rank, weights, seconds):
        assert rollout != self.newest, f"checkpoint {rollout} was complete and is destroyed"
        self.write_file(
            f"iter_{rollout:07d}/__{rank}_0.distcp", f"{weights:020d}", seconds, 5 if self.has("slow") else 1
        )

    def finish_checkpoint(self, rollout):
        self.write_file(f"iter_{rollout:07d}/metadata.json", "{}", 0.5)
        self.write_file(TRACKER, str(rollout), 0.5)
        self.newest = max(rollout, self.newest or 0)

    def read_checkpoint(self, rollout, ranks):
        """Return the weights in a checkpoint, or None unless it is complete and all shards agree."""
        path = self.checkpoint_dir / f"iter_{rollout:07d}"
        with contextlib.suppress(FileNotFoundError):
            shards = {(path / f"__{rank}_0.distcp").read_text() for rank in range(ranks)}
            if (path / "metadata.json").read_text() and len(shards) == 1 and len(text := shards.pop()) == 20:
                return int(text)
        return None
