"""Install the plugin beside slime or Miles without changing any of their packages.

Run it with the Python of the training job. That environment receives the plugin and nothing else, which is enough for
trainer cells and --lean-steps with SGLang. For --rollout-backend megatron, also give a DIRECTORY. The rollout servers get
their own environment there, with the job's Python and NCCL and otherwise the versions of pins/gpu.txt. Their torch is the
tested build for CUDA 13, unless the GPU driver supports only CUDA 12. Where there is no driver, as in an image build, the
job's torch decides that. Run it again to upgrade, and after changing the job's torch.
"""

import argparse
import contextlib
import ctypes
import importlib.util
import os
import re
import shlex
import shutil
import site
import subprocess
import sys
import tempfile
from pathlib import Path

SOURCE = Path(__file__).resolve().parent
#: Marks an environment that this script created, and that it may therefore change.
MARKER = ".megatron-rollout"
_UV_INSTALL = ("pip", "install", "--quiet", "--reinstall-package", "megatron-rollout")
#: The build of torch that PyPI has, and that has run on a GPU. Builds are named as in uv's --torch-backend.
TESTED_BUILD = "cu130"
#: The builds of the pinned torch for CUDA 12, from the oldest to the newest. Only PyTorch's own index has them.
CUDA_12_BUILDS = ("cu126", "cu128", "cu129")
_BUILD_PROBE = "import torch; print('cu' + torch.version.cuda.replace('.', '') if torch.version.cuda else 'cpu')"
#: Prints the NCCL that torch loads, which may differ from the one that it was built with, and torch's CUDA version.
_NCCL_PROBE = """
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


def _ask(python: Path | str, code: str) -> list[str]:
    """Run `code` in an environment, and return the words that it prints, or none if it fails."""
    isolated = [] if python == sys.executable else ["-I"]
    done = subprocess.run([python, *isolated, "-c", code], capture_output=True, text=True, timeout=600)
    return [] if done.returncode else done.stdout.split()


def _build_of(python: Path | str) -> str | None:
    """Return an environment's build of torch, which is "cpu" for any without CUDA, or None if it has no torch."""
    words = _ask(python, _BUILD_PROBE) if os.path.exists(python) else []
    return words[-1] if words else None


def _cuda_of(build: str | None) -> float:
    """Return a build's CUDA version, such as 12.9 for "cu129", or 0 if it has no CUDA."""
    found = re.fullmatch(r"cu(\d+)", build or "")
    return int(found[1]) / 10 if found else 0


def _driver_cuda() -> float:
    """Return the newest CUDA version that the driver supports, or 0 if there is no driver.

    This asks the library that torch would load, so an image's forward compatibility package counts.
    """
    try:
        driver = ctypes.CDLL("libcuda.so.1")
    except OSError:
        return 0
    version = ctypes.c_int()
    # An image may hold such a package, or a stub, on a machine without a driver. Neither can be initialized.
    if driver.cuInit(0) or driver.cuDriverGetVersion(ctypes.byref(version)):
        return 0
    return float(f"{version.value // 1000}.{version.value % 1000 // 10}")


def _misfit(build: str | None, trainer_cuda: float, driver_cuda: float) -> str:
    """Return why the servers cannot have this build, or "". A driver runs every build of its own major version."""
    if trainer_cuda and not _cuda_of(build):
        return f"has no CUDA, but the job's torch has CUDA {trainer_cuda}, so the servers would run on the CPU"
    if driver_cuda and int(_cuda_of(build)) > driver_cuda:
        return f"needs a driver for CUDA {int(_cuda_of(build))}, but this machine's supports only {driver_cuda}"
    return ""


def choose_build(requested: str | None, installed: str | None, trainer_cuda: float, driver_cuda: float) -> str:
    """Return the servers' build of torch, or exit if none can fit.

    Args:
        requested: The value of --torch-backend.
        installed: The build that an earlier installation has. It is never exchanged, because uv takes every build for
            the pinned version, and the libraries of two builds overwrite each other.
        trainer_cuda: The CUDA version of the job's torch, or 0.
        driver_cuda: The newest CUDA version of the driver, or 0.
    """
    explicit = None if requested == "auto" else requested
    if explicit and (misfit := _misfit(explicit, trainer_cuda, driver_cuda)):
        sys.exit(f"error: --torch-backend {explicit} {misfit}; leave that option out")
    if installed:
        misfit = _misfit(installed, trainer_cuda, driver_cuda)
        if explicit and _cuda_of(explicit) != _cuda_of(installed):
            misfit = f"is not --torch-backend {explicit}"
        if misfit:
            sys.exit(f"error: DIRECTORY has torch's build {installed}, which {misfit}; delete it, or choose a new one")
    if given := explicit or installed:
        return given
    if not (known_cuda := driver_cuda or trainer_cuda):  # Without CUDA on either side, uv's own `auto` is right.
        return requested or TESTED_BUILD
    if known_cuda >= int(_cuda_of(TESTED_BUILD)):
        return TESTED_BUILD
    if known_cuda < 12:
        whose = "the driver supports only" if driver_cuda else "there is no driver to ask, and the job's torch has"
        sys.exit(f"error: the servers need CUDA 12, but {whose} CUDA {known_cuda}; install where the driver is newer")
    # The job's own build is known to run on the GPUs that it is meant for.
    wanted_cuda = trainer_cuda if int(trainer_cuda) == 12 else driver_cuda
    return max((build for build in CUDA_12_BUILDS if _cuda_of(build) <= wanted_cuda), default=CUDA_12_BUILDS[0])


def _pins(build: str) -> str:
    """Return the constraints of the servers' environment. Another torch build needs other CUDA libraries."""
    lines = (SOURCE / "pins/gpu.txt").read_text().splitlines(keepends=True)
    return "".join(line for line in lines if build == TESTED_BUILD or not re.match("cuda-|nvidia-(?!cutlass)", line))


def _requirements(build: str, cpu: bool) -> list[str]:
    """Return what to install. The extra `gpu` has FlashAttention's compiler for CUDA 13, whose default is for CUDA 12."""
    if cpu:
        return [str(SOURCE)]
    return [str(SOURCE), "flash-attn-4"] if int(_cuda_of(build)) == 12 else [f"{SOURCE}[gpu]"]


def _nccl_of(python: Path | str) -> tuple[str, str] | None:
    """Return an environment's NCCL version and major CUDA version, or None if its torch loads no NCCL."""
    if not (words := _ask(python, _NCCL_PROBE)):
        return None
    version, cuda = words[-2:]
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
    job = _cuda_of(_build_of(sys.executable)), _driver_cuda()
    build = choose_build(torch_backend, _build_of(python), *job)
    if build != TESTED_BUILD:
        print(f"The servers get torch's build {build} from PyTorch's index. Only {TESTED_BUILD} has run on a GPU.")
    uv = find_uv(scratch)
    outside = [uv, "--directory", scratch]  # Inside the checkout, uv would apply the checkout's newer pins.
    run(*outside, "venv", "--quiet", "--allow-existing", "--python", sys.executable, directory)
    (directory / MARKER).touch()
    Path(scratch, "pins.txt").write_text(_pins(build))
    backend = [] if build == TESTED_BUILD else ["--torch-backend", build]
    run(*outside, *_UV_INSTALL, "--python", python, "--constraints", "pins.txt", *backend, *_requirements(build, cpu))
    if not (received := _build_of(python)):
        sys.exit(f"error: {python} cannot import torch; delete {directory}, and run this again")
    if misfit := _misfit(received, *job):
        remedy = (
            f"check uv's settings, such as UV_TORCH_BACKEND and its indexes, delete {directory}, and run this again"
        )
        sys.exit(f"error: uv has installed torch's build {received}, which {misfit}; {remedy}")
    _match_nccl(uv, python)
    return python


def _runs_of_environment(directory: Path | None) -> list[str]:
    """Describe each live run with a process on this node that has loaded a library of this Python or of `directory`."""
    sys.path[:0] = [str(SOURCE), str(SOURCE / "plugins")]
    from trainer_hooks.runs.live_runs import describe, live_runs

    folders = [f" {os.path.realpath(path)}/" for path in (*site.getsitepackages(), directory) if path]

    def uses_environment(pid: int) -> bool:
        with contextlib.suppress(OSError):  # The process has ended.
            libraries = Path(f"/proc/{pid}/maps").read_text(errors="replace")
            return any(folder in libraries for folder in folders)
        return False

    return [describe(run, pids) for run, pids in live_runs().items() if any(map(uses_environment, pids))]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "directory", type=Path, nargs="?", metavar="DIRECTORY", help="where to create the servers' environment"
    )
    parser.add_argument("--cpu", action="store_true", help="leave out FlashAttention")
    parser.add_argument(
        "--torch-backend", help="choose the servers' build of torch yourself, as in uv: cu130, cu128, ..."
    )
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
    for live_run in _runs_of_environment(directory):
        sys.exit(f"error: a run imports modules of this environment whenever it replaces a process, and {live_run}")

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
