"""A driver whose `ray.shutdown` aborts the process, as Ray's own does on rare occasions. It leaves work for its exit.

python aborting_driver.py DIRECTORY
"""

import atexit
import os
import sys
import threading
import time
from pathlib import Path

import psutil
import ray

from megatron_rollout.runtime.driver_exit import exit_if_driver
from megatron_rollout.runtime.placement import start_ray


class AbortsInShutdown:
    def __init__(self, core_worker):
        self._core_worker = core_worker

    def __getattr__(self, name):
        return os.abort if name == "shutdown_driver" else getattr(self._core_worker, name)


@ray.remote
class Actor:
    def answer(self):
        return "answered"


directory = Path(sys.argv[1])
start_ray(num_cpus=1, num_gpus=0, object_store_memory=100 << 20)
actor = Actor.remote()
ray.get(actor.answer.remote())
(directory / "pids").write_text(" ".join(str(child.pid) for child in psutil.Process().children(recursive=True)))

atexit.register(lambda: (directory / "handler").write_text(f"connected: {ray.is_initialized()}"))
threading.Thread(target=lambda: (time.sleep(1), (directory / "thread").write_text("ended"))).start()
left_open = (directory / "file").open("w")
left_open.write("flushed")
print("printed")

worker = ray._private.worker.global_worker
worker.core_worker = AbortsInShutdown(worker.core_worker)
exit_if_driver()
