"""The jobs of tests/image as they start on a GPU, without forks: side by side, on a shared GPU, and stopped halfway."""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest

from benchmarks.image.jobs import Image, Job
from megatron_rollout.runtime.threads import wait_until

pytestmark = [pytest.mark.only("slime"), pytest.mark.slow]
SCRIPT = """
import os, pathlib, subprocess, time
import ray

@ray.remote(num_gpus=1)
class Rank:
    def report(self):
        from {framework}.utils.http_utils import is_port_available
        port = next(filter(is_port_available, range(17000, 18000)))
        orphan = subprocess.getoutput("setsid sleep 600 >/dev/null 2>&1 & echo $!")
        found = dict(port=port, orphan=int(orphan), rank=os.getpid(), shares=int("NCCL_HOSTID" in os.environ))
        print(f"found 0: {{found}}", flush=True)

rank = Rank.remote()
ray.get(rank.report.remote())
pathlib.Path("reported").touch()
time.sleep(600)
"""


def test_jobs_share_no_port_and_end_only_their_own_processes(tmp_path, monkeypatch):
    monkeypatch.setattr(Image, "_count_gpus", lambda image: 1)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "3")
    monkeypatch.delenv("PYTHONPATH")
    image = Image(sys.executable, limit_s=240)
    image.script = tmp_path / "train.py"
    image.script.write_text(SCRIPT.format(framework=image.framework))
    jobs = [Job(tmp_path / str(gpus), gpus, [], plugin=False) for gpus in (1, 2)]
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as bystander, ThreadPoolExecutor() as pool:
        futures = [pool.submit(image.run, job) for job in jobs]

        def have_reported():
            return all((job.directory / "reported").exists() for job in jobs)

        wait_until(lambda: have_reported() or any(future.done() for future in futures), image.limit_s, 0.5)
        image.stopped.set()
        runs = [future.result() for future in futures]
        assert bystander.poll() is None
    assert [run.status for run in runs] == [None, None] and have_reported(), [run.failure for run in runs]
    first, second = (next(run.logged("found"))[1] for run in runs)
    assert first["port"] != second["port"]
    assert (first["shares"], second["shares"]) == (0, 1)
    assert not any(psutil.pid_exists(int(found[name])) for found in (first, second) for name in ("orphan", "rank"))
