"""A driver connects to our Ray nodes even if their workers die before they register."""

import os
import subprocess
import sys

import pytest

pytestmark = pytest.mark.only("slime")

DYING_WORKERS = """
import os, sys
if any(word.endswith("default_worker.py") for word in sys.orig_argv):
    os._exit(1)
"""
PRIVATE_NODE = """
from megatron_rollout.runtime.placement import start_ray
start_ray(num_cpus=1, object_store_memory=100 << 20)
"""
TESTBED = """
import subprocess, sys
from tests.chaos.testbed.nodes import local_nodes
with local_nodes(gpus=1) as nodes:
    subprocess.run([sys.executable, "-c", "import ray; ray.init()"], env=nodes.environment, check=True, timeout=60)
"""


@pytest.mark.parametrize("program", [PRIVATE_NODE, TESTBED], ids=["private node", "testbed"])
def test_a_driver_does_not_wait_for_workers_that_have_died(tmp_path, program):
    (tmp_path / "sitecustomize.py").write_text(DYING_WORKERS)
    environment = {name: value for name, value in os.environ.items() if "prestart" not in name}
    environment["PYTHONPATH"] = os.pathsep.join(filter(None, [str(tmp_path), environment.get("PYTHONPATH")]))
    assert subprocess.run([sys.executable, "-c", program], env=environment, timeout=120).returncode == 0
