"""Install the plugin beside slime or Miles without changing any of their packages.

Run it with the Python of the training job. That environment receives the plugin and nothing else, which is enough for
trainer cells and --lean-steps with SGLang. For --rollout-backend megatron, also give a DIRECTORY. The rollout servers get
their own environment there, with the job's Python and NCCL and otherwise the versions of pins/gpu.txt. Run it again to
upgrade, and after changing the job's torch.
"""

import argparse
import importlib.util
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

SOURCE = Path(__file__).resolve().parent
#: Marks an environment that this script created, and that it may therefore change.
MARKER = ".megatron-rollout"
_UV_INSTALL = ("pip", "install", "--quiet", "--reinstall-package", "megatron-rollout")
#: Prints the NCCL that torch loads, which may differ from the one that it was built with, and torch's CUDA version.
_PROBE = """
import ctypes, os, torch
version = ctypes.c_int()
ctypes.CDLL("libnccl.so.2", os.RTLD_NOLOAD).ncclGetVersion(ctypes.byref(version))
print(f"{version.value // 10000}.{version.value // 100 % 100}.{version.value % 100}", torch.version.cuda)
"""


def run(*words: object) -> None:
    """Print and run a command, and exit if it fails."""
    command = [str(word) for word in words]
    print("+", shlex.join(command), flush=True)
    if status := subprocess.run(command).returncode:
        sys.exit(f"error: the command above failed with status {status}")


def find_uv(scratch: str) -> str:
    """Return the path of uv. If there is none, download it into `scratch`."""
    if found := shutil.which("uv"):
        return found
    if not importlib.util.find_spec("pip"):
        sys.exit(f"error: {sys.executable} has no pip, and uv is not on PATH; install one of them")
    run(sys.executable, "-m", "pip", "install", "--quiet", "--target", scratch, "uv")
    return os.path.join(scratch, "bin", "uv")


def _pins(torch_backend: str | None) -> str:
    """Return the constraints of the servers' environment. Another torch build needs other CUDA libraries."""
    lines = (SOURCE / "pins/gpu.txt").read_text().splitlines(keepends=True)
    return "".join(line for line in lines if not (torch_backend and line.startswith(("cuda-", "nvidia-"))))


def _nccl_of(python: Path | str) -> tuple[str, str] | None:
    """Return an environment's NCCL version and major CUDA version, or None if its torch loads no NCCL."""
    isolated = [] if python == sys.executable else ["-I"]
    done = subprocess.run([python, *isolated, "-c", _PROBE], capture_output=True, text=True, timeout=600)
    if done.returncode:
        return None
    version, cuda = done.stdout.split()[-2:]
    return version, cuda.partition(".")[0]


def _match_nccl(uv: str, python: Path) -> None:
    """Give the servers the trainer's NCCL, which cannot connect to another version of itself."""
    if not (trainer := _nccl_of(sys.executable)) or not (servers := _nccl_of(python)) or trainer[0] == servers[0]:
        return
    package = f"nvidia-nccl-cu{servers[1]}"
    install = [uv, "pip", "install", "--quiet", "--no-config", "--no-deps", "--python", str(python)]
    print("+", shlex.join(command := [*install, f"{package}=={trainer[0]}"]), flush=True)
    if subprocess.run(command).returncode == 0 and _nccl_of(python) == (trainer[0], servers[1]):
        return
    run(*install, f"{package}=={servers[0]}")
    print(
        f"warning: the servers' torch cannot use the trainer's NCCL {trainer[0]}, so it keeps {servers[0]}. Weights cannot "
        f"be broadcast until the trainer has {servers[0]} too; --colocate and updates from disk work.",
        file=sys.stderr,
    )


def _install_servers(scratch: str, directory: Path, cpu: bool, torch_backend: str | None) -> Path:
    """Create or upgrade the servers' environment, and return its Python."""
    python = directory / "bin" / "python"
    uv = find_uv(scratch)
    outside = [uv, "--directory", scratch]  # Inside the checkout, uv would apply the checkout's newer pins.
    run(*outside, "venv", "--quiet", "--allow-existing", "--python", sys.executable, directory)
    (directory / MARKER).touch()
    Path(scratch, "pins.txt").write_text(_pins(torch_backend))
    backend = ["--torch-backend", torch_backend] if torch_backend else []
    plugin = SOURCE if cpu else f"{SOURCE}[gpu]"
    run(*outside, *_UV_INSTALL, "--python", python, "--constraints", "pins.txt", *backend, plugin)
    _match_nccl(uv, python)
    return python


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "directory", type=Path, nargs="?", metavar="DIRECTORY", help="where to create the servers' environment"
    )
    parser.add_argument("--cpu", action="store_true", help="leave out FlashAttention")
    parser.add_argument("--torch-backend", help="torch build for the servers, as in uv: auto, cu128, ...")
    args = parser.parse_args()
    directory = args.directory and args.directory.resolve()
    if sys.version_info < (3, 12):  # noqa: UP036
        parser.error(f"the plugin needs Python 3.12 or later, but {sys.executable} is {sys.version.split()[0]}")
    newest = (SOURCE / ".python-version").read_text().strip()
    if sys.version_info[:2] > tuple(map(int, newest.split("."))):
        parser.error(
            f"{sys.executable} is Python {sys.version.split()[0]}, but the plugin needs Ray, whose tested release has no "
            f"build beyond {newest}; run this with the training job's Python, which must be 3.12 to {newest}"
        )
    if directory is None:
        if args.cpu or args.torch_backend:
            parser.error("--cpu and --torch-backend concern the servers' environment; also give its DIRECTORY")
    elif directory.is_file() or (any(directory.glob("*")) and not (directory / MARKER).exists()):
        parser.error(f"{directory} is not empty and was not created by this script; choose a new directory")

    doctor: list[object] = [sys.executable, "-m", "trainer_hooks.doctor"]
    with tempfile.TemporaryDirectory() as scratch:
        if directory:
            doctor += ["--rollout-python", _install_servers(scratch, directory, args.cpu, args.torch_backend)]
        if importlib.util.find_spec("pip"):
            run(sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--force-reinstall", SOURCE)
        else:
            run(find_uv(scratch), *_UV_INSTALL, "--python", sys.executable, "--no-deps", SOURCE)
    print(f"\nInstalled. Check it with:\n  {shlex.join(map(str, doctor))}")


if __name__ == "__main__":
    main()
