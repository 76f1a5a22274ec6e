"""A real standalone server whose ranks can be broken from outside.

Each rank takes its orders from a file, before its next step or its next `flush_cache`:

    nan: one weight becomes NaN.       slow N: it sleeps for N seconds.     compile N: it does so inside Triton's compiler.
    block: it never returns.           gil: it never returns, and keeps the GIL.
"""

import contextlib
import ctypes
import json
import os
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path

import httpx

WAIT_S = 240
#: Put on the path of the server's processes. It adds the faults once the engine's module is loaded.
_SITE = f"""
import importlib.machinery, runpy
execute = importlib.machinery.SourceFileLoader.exec_module

def exec_module(loader, module):
    execute(loader, module)
    if module.__name__ == "megatron_rollout.rank.rollout_rank":
        runpy.run_path({__file__!r})["add_faults"](module)

importlib.machinery.SourceFileLoader.exec_module = exec_module
"""


def blocked_in_a_kernel():
    threading.Event().wait()


def keep_the_gil():
    while True:
        ctypes.PyDLL(None).sleep(900)


def _obey(engine):
    path = Path(os.environ["FAULTS"], f"{os.getpid()}.fault")
    with contextlib.suppress(FileNotFoundError):
        path.with_name("any.fault").rename(path)
    if not path.exists():
        return
    kind, *seconds = path.read_text().split()
    path.unlink()
    if kind == "nan":
        engine.model.decoder.layers[0].input_layernorm.weight.data[0] = float("nan")
    elif kind == "slow":
        time.sleep(float(seconds[0]))
    elif kind == "compile":
        exec(compile(f"time.sleep({seconds[0]})", "site-packages/triton/compiler/compiler.py", "exec"))
    else:
        {"block": blocked_in_a_kernel, "gil": keep_the_gil}[kind]()


def add_faults(module):
    step, flush_cache = module.Engine.step, module.RolloutRank.do_flush_cache

    def faulty_step(engine):
        _obey(engine)
        time.sleep(float(os.environ.get("STEP_S", 0)))
        return step(engine)

    def faulty_flush_cache(rank):
        _obey(rank.engine)
        return flush_cache(rank)

    module.Engine.step, module.RolloutRank.do_flush_cache = faulty_step, faulty_flush_cache


def fault_variables(directory):
    """Return the variables with which a process and its children take faults from `directory`."""
    (directory / "sitecustomize.py").write_text(_SITE)
    path = os.pathsep.join(filter(None, [str(directory), os.environ.get("PYTHONPATH")]))
    return {"PYTHONPATH": path, "FAULTS": str(directory)}


def order_fault(directory, pid, fault):
    """Break the rank with this pid, or with "any" the first one that takes a step."""
    (directory / "next").write_text(fault)
    return (directory / "next").rename(directory / f"{pid}.fault")


class FaultyServer(contextlib.AbstractContextManager):
    """The server's parent `process`, the pids of its `ranks`, and a client."""

    def __init__(self, directory, checkpoint, flags="", **variables):
        self._directory = directory
        self._channel, theirs = socket.socketpair()
        command = [sys.executable, "-m", "megatron_rollout.serve", "--hf-checkpoint", str(checkpoint), *flags.split()]
        with theirs, (directory / "errors").open("w") as errors:
            self.process = subprocess.Popen(
                [*command, "--rollout-kv-cache-gb", "0.01", "--faults-from-stdin"],
                env=os.environ | fault_variables(directory) | variables,
                stdin=theirs.fileno(),
                stdout=subprocess.PIPE,
                stderr=errors,
                text=True,
                start_new_session=True,
            )
        url = self.process.stdout.readline().strip()
        assert url, self.errors[-3000:]
        pid = self.process.pid
        self.ranks = [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]
        self.http = httpx.Client(base_url=url, timeout=WAIT_S, trust_env=False)

    @property
    def errors(self):
        return (self._directory / "errors").read_text()

    def fault(self, fault, rank=0):
        """Order a fault, and return a file that disappears when it begins."""
        return order_fault(self._directory, self.ranks[rank], fault)

    def generate(self, tokens=2, prompt=(4, 5), **sampling):
        """Return the response, or None if the connection broke."""
        sampling |= {"max_new_tokens": tokens, "ignore_eos": True}
        body = {"input_ids": list(prompt), "sampling_params": sampling, "return_logprob": True}
        try:
            return self.http.post("/generate", json=body)
        except httpx.TransportError:
            return None

    def last_report(self):
        """Return what the server has told its owner about its end."""
        self._channel.settimeout(WAIT_S)
        with self._channel.makefile() as lines:
            return json.loads(lines.readline())

    def __exit__(self, *_):
        self.process.kill()
        self.process.communicate(timeout=WAIT_S)
        self.http.close()
        self._channel.close()
