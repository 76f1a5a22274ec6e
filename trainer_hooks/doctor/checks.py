"""Turn the facts from `probe.py` into findings that say what to change."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from trainer_hooks.frameworks.seam.targets import Feature
from trainer_hooks.frameworks.servers.nccl import BACKEND_REMEDY, backend_mismatch, dotted

OK, WARNING, ERROR = "ok", "warning", "error"
Facts = Mapping[str, Any]

_INSTALL = "Create the servers' environment with `python3 install.py DIR`, and pass --rollout-python DIR/bin/python."
_REINSTALL = (
    "Run `python3 install.py NEW_DIR` on a GPU node, where it chooses a build of torch for the job and the driver."
)
_VERSIONS = "Use a version that docs/compatibility.md lists as tested."


class Finding(NamedTuple):
    """The result of one check, with a remedy if it failed."""

    level: str
    subject: str
    text: str
    remedy: str = ""


#: The last finding in a framework's environment that cannot run our engine, if no --rollout-python is given.
WITHOUT_ENGINE = Finding(
    OK,
    "SGLang only",
    "trainer cells and --lean-steps need no second environment; our engine and the model were not checked",
    f"For --rollout-backend megatron: {_INSTALL}",
)


def runs_engine(facts: Facts) -> bool:
    """Return whether the probed environment can run our rollout servers."""
    return "error" not in facts and not facts["unmet_pins"] and not facts["engine"]


def _outcome(subject: str, failure: str, success: str, remedy: str, level: str = ERROR) -> Finding:
    return Finding(level, subject, failure, remedy) if failure else Finding(OK, subject, success)


def check_server(facts: Facts) -> Iterator[Finding]:
    """Check the rollout servers' environment and the model."""
    if "error" in facts:
        yield Finding(ERROR, "servers", facts["error"], _INSTALL)
        return
    unmet = "; ".join(f"needs {pin} (found: {installed})" for pin, installed in facts["unmet_pins"].items())
    megatron = facts.get("megatron_core")  # The probe is that of the servers' own release, which may be another.
    versions = f"megatron-rollout {facts['plugin']}, torch {facts['torch']}, megatron-core {megatron}"
    yield _outcome("servers", unmet, versions, _INSTALL)
    if not unmet:
        yield _outcome("engine", facts["engine"], "the engine and the HTTP server can be imported", _INSTALL)
    yield _check_driver("server GPUs", facts, _REINSTALL)
    if "model" in facts:
        remedy = "Check the files, --rollout-num-gpus-per-engine, and the supported models in docs/engine.md."
        served = "the engine serves it, and can open its weights; docs/engine.md says which frameworks can train it"
        yield _outcome("model", facts["model"], served, remedy)


def check_framework(facts: Facts) -> Iterator[Finding]:
    """Check the RL framework's version, and that the plugin's patches apply to it."""
    if failure := facts.get("error") or facts["import"]:
        yield Finding(ERROR, "framework", failure, "Run doctor with the Python and PYTHONPATH of your training job.")
        return
    untested = "" if facts["tested"] else f"{facts['version']} is not a tested version"
    yield _outcome("framework", untested, facts["version"], _VERSIONS, WARNING)
    yield from _check_features(facts)
    remedy = "For --control-port, run: pip install starlette uvicorn orjson prometheus-client"
    yield _outcome("dashboard", facts["dashboard"], "its dependencies are installed", remedy, WARNING)
    yield _check_driver(
        "trainer GPUs", facts, "Upgrade the driver, or use an image of the framework for an older CUDA."
    )


def _check_features(facts: Facts) -> Iterator[Finding]:
    """Report each feature. If the launcher refuses the engine or cells, that is only a warning while the other works."""
    obstacles = facts["obstacles"]
    main_level = ERROR if obstacles[Feature.ROLLOUTS] and obstacles[Feature.CELLS] else WARNING
    for subject, feature, level in (
        ("rollouts", Feature.ROLLOUTS, main_level),
        ("cells", Feature.CELLS, main_level),
        ("on-policy", Feature.ON_POLICY, WARNING),
        ("low memory", Feature.LOW_MEMORY, WARNING),
        ("ahead", Feature.AHEAD, WARNING),
    ):
        yield _outcome(subject, obstacles[feature], f"it has what {feature} needs", _VERSIONS, level)
    if (files := facts["unread_files"]) and not obstacles[Feature.LEAN_STEPS]:
        text = (
            f"no work is omitted and several cells are refused, as the training step is unknown in {', '.join(files)}"
        )
        yield Finding(WARNING, "lean steps", text, "See --trust-training-step in docs/run.md.")
    else:
        known = f"it has a training step in which {Feature.LEAN_STEPS} omits work"
        yield _outcome("lean steps", obstacles[Feature.LEAN_STEPS], known, _VERSIONS, WARNING)


def _check_driver(subject: str, facts: Facts, remedy: str) -> Finding:
    if facts["cuda_works"]:
        return Finding(OK, subject, f"{facts['gpus']} visible, and the driver supports CUDA {facts['cuda']}")
    if facts["gpus"]:
        return Finding(ERROR, subject, f"the driver cannot run torch {facts['torch']} (CUDA {facts['cuda']})", remedy)
    text = "none visible" if facts["cuda"] else f"torch {facts['torch']} is built without CUDA"
    return Finding(
        WARNING, subject, text, "Models would run on the CPU. To check the driver, run doctor on a GPU node."
    )


def check_pair(trainer: Facts, server: Facts, python: str) -> Iterator[Finding]:
    """Check that the trainer's and the servers' Python environments match in the plugin, CUDA and NCCL.

    `python` is the servers' interpreter.
    """
    if "error" in trainer or "error" in server:
        return
    if trainer["plugin"] != server["plugin"]:
        text = f"the trainer has megatron-rollout {trainer['plugin']}, the servers have {server['plugin']}"
        level = WARNING if "+unknown" in text else ERROR  # A copy of the source without .git may be the same code.
        yield Finding(level, "plugin", text, "Run install.py again, which updates both environments.")
    if trainer["cuda"] and not server["cuda"]:
        text = f"the trainer has CUDA {trainer['cuda']}, but the servers' torch {server['torch']} would run on the CPU"
        yield Finding(ERROR, "CUDA", text, _REINSTALL)
    if problem := backend_mismatch(trainer.get("nccl_backend"), server.get("nccl_backend")):
        yield Finding(ERROR, "NCCL backend", problem, BACKEND_REMEDY)
    if not (trainer["nccl"] and server["nccl"]):
        yield Finding(WARNING, "NCCL", "its version could not be read", "Compare the output of NCCL_DEBUG=VERSION.")
        return
    trainer_nccl, server_nccl = dotted(trainer["nccl"]), dotted(server["nccl"])
    if trainer_nccl == server_nccl:
        yield Finding(OK, "NCCL", f"{trainer_nccl} in both environments")
        return
    text = f"the trainer has {trainer_nccl} and the servers have {server_nccl}; broadcasts need the same"
    package = f"nvidia-nccl-cu{str(server['cuda']).partition('.')[0]}=={trainer_nccl}"
    yield Finding(ERROR, "NCCL", text, f"Run: uv pip install --no-config --python {python} {package}")
