"""Train an adapter with Miles' own `train.py`, and read what the run has left."""

from __future__ import annotations

import contextlib
import importlib.util
import json
import os
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from unittest import mock

import psutil
import torch
import transformers
from environment import ROOT
from framework_runs import LIMIT_S, PLAIN_PYTHON, PYTHON, forks
from lora_scripts import CHECKOUT, SEPARATE, with_script
from moe_job import make_moe_job
from safetensors.torch import load_file, save_file
from torch.distributed import checkpoint

from tests.chaos.testbed.job import options
from tests.chaos.testbed.no_gpu import on_gpu
from tests.chaos.testbed.nodes import local_nodes
from tests.chaos.testbed.train_host import live_options
from trainer_hooks.events.log import read_events

RANK, ALPHA = 4, 8
# A micro-batch holds two to four samples. With a smaller epsilon, Adam turns the rounding of a tiny gradient into a
# whole step.
TINY = f"""--lora-rank {RANK} --lora-alpha {ALPHA} --max-tokens-per-gpu 64 --lr 1e-2 --adam-eps 1e-3
    --transformer-impl transformer_engine --attention-backend unfused --no-moe-permute-fusion"""


def make_model(directory: Path, *, experts: int = 0, dtype: str = "float32", rollouts: int = 0) -> Path:
    """Write a tiny job. megatron-bridge trains in the type that the checkpoint's config names."""
    assert importlib.util.find_spec("megatron.bridge"), "make this environment with tests/hosts/lora/make_env.sh"
    hf = make_moe_job(directory, experts=experts, rollouts=rollouts) / "hf"
    weights = load_file(hf / "model.safetensors")
    weights = {name: tensor.to(getattr(torch, dtype)) for name, tensor in weights.items() if "correction" not in name}
    save_file(weights, hf / "model.safetensors", metadata={"format": "pt"})
    (hf / "config.json").write_text(json.dumps(json.loads((hf / "config.json").read_text()) | {"dtype": dtype}))
    return directory


def lora_options(job: Path, *more: str, **named: object) -> list[str]:
    """Return the testbed's command line with Transformer Engine's own layers, and with the job's weights as the base."""
    words = options(job, *TINY.split(), "--ref-load", f"{job}/hf", *more, **named)
    del words[words.index("--spec") : words.index("--spec") + 3]
    return words


def saved_adapter(saves: Path, rollout: int) -> dict[str, torch.Tensor]:
    """Return the adapter's master weights after a rollout, by their Hugging Face names. Miles rounds its file for PEFT."""
    folder = saves / f"iter_{rollout:07d}/adapter"
    reader = checkpoint.FileSystemReader(folder / "adapter_state")
    entries = reader.read_metadata().state_dict_metadata.items()
    weights = {name: torch.empty(entry.size) for name, entry in entries if name.endswith(".weight")}
    checkpoint.load(weights, storage_reader=reader, no_dist=True)
    for first, *others in json.loads((folder / "adapter_parametrization.json").read_text())["shared_lora_a_groups"]:
        weights |= {f"{module}.lora_A.weight": weights[f"{first}.lora_A.weight"] for module in others}
    for name in [name for name in weights if ".experts." in name]:  # Miles stacks a layer's experts.
        weights |= {name.replace(".experts.", f".experts.{i}."): matrix for i, matrix in enumerate(weights.pop(name))}
    return weights


def distance(adapter: dict[str, torch.Tensor], other: dict[str, torch.Tensor]) -> float:
    """Return the largest difference between two adapters' weights."""
    assert adapter.keys() == other.keys()
    return float(torch.stack([(adapter[name] - other[name]).abs().max() for name in adapter]).max())


@dataclass
class Run:
    """A run of the job from `make_model`, whose files go into `directory`.

    It has the options of `script`, one of Miles' own, except for those that a tiny model on CPUs needs changed.
    """

    job: Path
    directory: Path
    script: str | None = SEPARATE

    def train(self, more: str, *, gpus: int = 1, servers: int = 2, launcher: bool = True, status: int = 0) -> Run:
        """Run Miles on `gpus` trainer GPUs, and with Megatron rollouts on `servers` GPUs, until it exits with `status`."""
        self.directory.mkdir(exist_ok=True)
        more_words = more.split()
        is_colocated = "--colocate" in (with_script(self.script, more_words) if self.script else more_words)
        total = gpus if is_colocated else gpus + servers
        in_bfloat16 = json.loads((self.job / "hf/config.json").read_text())["dtype"] == "bfloat16"
        given = f"--num-gpus-per-node {total} --save {self.saves} --save-interval 1".split()
        if servers:
            python = self._bfloat16_python() if in_bfloat16 else PYTHON
            given += [*live_options(self.job, servers), "--rollout-backend", "megatron", "--rollout-python", python]
            given += ["--save-debug-rollout-data", f"{self.directory}/samples/{{rollout_id}}.pt"]
        if "--num-trainer-cells" in more:
            given += ["--output-dir", f"{self.directory}/run"]
        words = lora_options(self.job, *given, *more_words, gpus=gpus, generates=True)
        command = [sys.executable, *(("-m", "trainer_hooks.miles") if launcher else ()), CHECKOUT / "train.py"]
        command += with_script(self.script, words) if self.script else words
        variables = {} if on_gpu() else dict(forks().variables)  # CUDA does not survive a fork.
        variables["TESTBED_BFLOAT16"] = "1" if in_bfloat16 else ""
        variables["NVTE_MASKED_SOFTMAX_FUSION"] = "0"  # The kernels' stand-in sets it too, but a fork forgets that.
        with mock.patch.dict(os.environ, variables), _without_leftovers(), local_nodes(gpus=total) as nodes:
            with (self.directory / "log").open("w") as log:
                ended = subprocess.run(command, env=nodes.environment, stdout=log, stderr=log, timeout=LIMIT_S)
        assert ended.returncode == status, self.log[-4000:]
        return self

    def _bfloat16_python(self) -> str:
        python = self.directory / "python"
        paths = f"{Path(__file__).with_name('bfloat16')}:{ROOT}/plugins"
        python.write_text(f'#!/bin/sh\nPYTHONPATH={paths} exec {PLAIN_PYTHON} "$@"\n')
        python.chmod(0o755)
        return str(python)

    @property
    def saves(self) -> Path:
        return self.directory / "saved"

    @property
    def log(self) -> str:
        return (self.directory / "log").read_text()

    def events(self, kind: str = "") -> list:
        return [event for event in read_events(self.directory / "run/events.jsonl") if kind in ("", event.kind)]

    def adapter(self, rollout: int) -> dict[str, torch.Tensor]:
        return saved_adapter(self.saves, rollout)

    def samples(self, rollout: int) -> list[dict]:
        return torch.load(self.directory / f"samples/{rollout}.pt", weights_only=False)["samples"]

    def merged(self, adapter: dict[str, torch.Tensor]) -> torch.nn.Module:
        """Return transformers' model in float32, with `adapter` merged into the checkpoint."""
        merged = self.directory / "merged"
        merged.mkdir(exist_ok=True)
        weights = {name: tensor.float() for name, tensor in load_file(self.job / "hf/model.safetensors").items()}
        for name, a in adapter.items():
            if ".lora_A." in name:
                weights[name.replace(".lora_A", "")] += ALPHA / RANK * adapter[name.replace("lora_A", "lora_B")] @ a
        save_file(weights, merged / "model.safetensors", metadata={"format": "pt"})
        (merged / "config.json").write_text((self.job / "hf/config.json").read_text())
        return transformers.AutoModelForCausalLM.from_pretrained(merged, dtype=torch.float32)

    @torch.no_grad()
    def logprob_error(self, model: torch.nn.Module, rollout: int) -> float:
        """Return the largest difference between the servers' logprobs of a rollout and those of `model`."""
        errors = []
        for sample in self.samples(rollout):
            ids = torch.tensor(sample["tokens"])
            scores = model(ids[None]).logits[0, :-1].log_softmax(1).gather(1, ids[1:, None])
            errors.append(scores[-sample["response_length"] :, 0] - torch.tensor(sample["rollout_log_probs"]))
        return float(torch.cat(errors).abs().max())


@contextlib.contextmanager
def _without_leftovers():
    """Kill what a run has started. Miles' router outlives a failed one."""
    others = set(psutil.Process().children(recursive=True))
    try:
        yield
    finally:
        for process in set(psutil.Process().children(recursive=True)) - others:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
