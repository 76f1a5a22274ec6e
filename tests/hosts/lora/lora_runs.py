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

from tests.chaos.testbed.job import options
from tests.chaos.testbed.no_gpu import on_gpu
from tests.chaos.testbed.nodes import local_nodes
from tests.chaos.testbed.train_host import live_options
from trainer_hooks.events.log import read_events

RANK, ALPHA = 4, 8
# A micro-batch holds two to four samples. With a smaller epsilon, Adam turns the rounding of a tiny gradient into a
# whole step.
_TINY = f"""--lora-rank {RANK} --lora-alpha {ALPHA} --max-tokens-per-gpu 64 --lr 1e-2 --adam-eps 1e-3
    --transformer-impl transformer_engine --attention-backend unfused"""


def make_model(directory: Path, *, experts: int = 0, dtype: str = "float32", rollouts: int = 0) -> Path:
    """Write a tiny job. megatron-bridge trains in the type that the checkpoint's config names."""
    assert importlib.util.find_spec("megatron.bridge"), "make this environment with tests/hosts/lora/make_env.sh"
    hf = make_moe_job(directory, experts=experts, rollouts=rollouts) / "hf"
    weights = load_file(hf / "model.safetensors")
    weights = {name: tensor.to(getattr(torch, dtype)) for name, tensor in weights.items() if "correction" not in name}
    save_file(weights, hf / "model.safetensors", metadata={"format": "pt"})
    (hf / "config.json").write_text(json.dumps(json.loads((hf / "config.json").read_text()) | {"dtype": dtype}))
    return directory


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
        given = f"""{_TINY} --ref-load {self.job}/hf --num-gpus-per-node {total} --save {self.directory}/saved
            --save-interval 1 --save-debug-train-data {self.directory}/trained/{{rollout_id}}_{{rank}}.pt""".split()
        if servers:
            python = self._bfloat16_python() if in_bfloat16 else PYTHON
            given += [*live_options(self.job, servers), "--rollout-backend", "megatron", "--rollout-python", python]
            given += ["--save-debug-rollout-data", f"{self.directory}/samples/{{rollout_id}}.pt"]
        if "--num-trainer-cells" in more:
            given += ["--output-dir", f"{self.directory}/run"]
        words = options(self.job, *given, *more_words, gpus=gpus, generates=True)
        command = [sys.executable, *["-m", "trainer_hooks.miles"] * launcher, CHECKOUT / "train.py"]
        command += with_script(self.script, words) if self.script else words
        variables = {} if on_gpu() else dict(forks().variables)  # CUDA does not survive a fork.
        variables["TESTBED_BFLOAT16"] = "1" * in_bfloat16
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
    def log(self) -> str:
        return (self.directory / "log").read_text()

    def events(self, kind: str = "") -> list:
        return [event for event in read_events(self.directory / "run/events.jsonl") if kind in ("", event.kind)]

    def adapter_path(self, rollout: int) -> Path:
        return self.directory / f"saved/iter_{rollout:07d}/adapter"

    def adapter(self, rollout: int) -> dict[str, torch.Tensor]:
        """Return the adapter after a rollout, as Miles has saved it for PEFT."""
        return {name: t.float() for name, t in torch.load(self.adapter_path(rollout) / "adapter_model.bin").items()}

    def batches(self, rollout: int) -> list[dict]:
        """Return what each rank has trained on."""
        paths = sorted(self.directory.glob(f"trained/{rollout}_*.pt"))
        assert paths, f"rollout {rollout} was not trained"
        return [torch.load(path, weights_only=False)["rollout_data"] for path in paths]

    def logprobs(self, rollout: int, key: str) -> torch.Tensor:
        return torch.cat([row.float() for batch in self.batches(rollout) for row in batch[key]])

    @torch.no_grad()
    def reference_logprobs(self, rollout: int, adapter: dict[str, torch.Tensor]) -> torch.Tensor:
        """Score a rollout with transformers in float32, with `adapter` merged into the checkpoint."""
        merged = self.directory / "merged"
        merged.mkdir(exist_ok=True)
        weights = {name: tensor.float() for name, tensor in load_file(self.job / "hf/model.safetensors").items()}
        for name, a in adapter.items():
            if ".lora_A." in name:
                b = adapter[name.replace("lora_A", "lora_B")]
                weights[name.replace(".lora_A", "")] += ALPHA / RANK * b @ a
        save_file(weights, merged / "model.safetensors", metadata={"format": "pt"})
        (merged / "config.json").write_text((self.job / "hf/config.json").read_text())
        return self.scored_by(transformers.AutoModelForCausalLM.from_pretrained(merged, dtype=torch.float32), rollout)

    def scored_by(self, model: torch.nn.Module, rollout: int) -> torch.Tensor:
        found = []
        for batch in self.batches(rollout):
            for ids, length in zip(batch["tokens"], batch["response_lengths"], strict=True):
                scores = model(ids[None]).logits[0, :-1].log_softmax(1)
                found.append(scores.gather(1, ids[1:, None])[-length:, 0])
        return torch.cat(found)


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
