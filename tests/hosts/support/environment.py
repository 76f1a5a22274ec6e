"""Prepare this process and its children for the frameworks' tests. Call these before Megatron is imported."""

import os
import re
import sys
from pathlib import Path

HOSTS = Path(__file__).parents[1]
ROOT = HOSTS.parents[1]
#: The names of the tested releases, and the one for which `make_env.sh` has made this environment, if it has.
RELEASES = re.findall(r"(?m)^([a-z]\S+)(?: +\S+){3}$", (ROOT / "pins/releases.txt").read_text())
RELEASE = path.read_text().strip() if (path := Path(sys.prefix, "release")).exists() else None


def _add_paths(*paths: Path) -> None:
    sys.path[:0] = map(str, paths)
    os.environ["PYTHONPATH"] = os.pathsep.join([*map(str, paths), os.environ.get("PYTHONPATH", "")]).rstrip(os.pathsep)


def use_testbed() -> None:
    """Find the tests, the plugin and its stand-ins for GPUs, and stay on this machine."""
    # Ray's workers import some tests by name, for the functions that they give to the framework.
    tests = sorted({path.parent for path in HOSTS.glob("*/test_*.py")})
    _add_paths(HOSTS / "support", *tests, HOSTS / "support/site", ROOT / "plugins", ROOT)
    os.environ |= {
        "OMP_NUM_THREADS": "1",
        "HF_HUB_OFFLINE": "1",
        "SLIME_HOST_IP": "127.0.0.1",
        "MILES_HOST_IP": "127.0.0.1",
        "SGLANG_HOST_IP": "127.0.0.1",  # Otherwise SGLang looks for its address through a public one.
        "GLOO_SOCKET_IFNAME": "lo",
        "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",
        "RAY_ENABLE_AUTO_CONNECT": "0",  # A test that needs Ray must start it explicitly.
    }


def use_transformer_engine() -> None:
    """Let Megatron find the Transformer Engine that `make_env.sh` has installed, and the stand-in for its kernels."""
    installed = Path(sys.prefix, "transformer-engine")
    if not installed.is_dir():
        raise FileNotFoundError(f"{installed} is missing; run tests/hosts/make_env.sh again")
    _add_paths(installed, HOSTS / "te_on_cpu/kernels")
    os.environ["CUDA_DEVICE_MAX_CONNECTIONS"] = "1"
