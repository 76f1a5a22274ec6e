"""Whether `megatron-rollout compare` finds answers that are known, with SmolLM2-135M on the CPU.

    SLIME_ROOT=../slime SLIME_PYTHON=host/bin/python python -m benchmarks.compare.bench_compare [--model DIR] [--keep DIR]

slime records three rollouts of docs/recipes/tool_agent.py. They are replayed on three servers. `first` and `second` are
equal. `changed` is stopped for half of each tenth of a second, and its weights are three Adam steps of 1e-6 away.

The exit status is 1, and `wrong` says why, unless these known answers are found:

- The equal servers have no `winner`. As with any 95 % interval, chance breaks this in up to one run of twenty.
- `slowed_ratio` is near 0.5, and its interval lies below 1.
- `changed_is_reported`, and the other servers' logprobs are the recorded ones.
- The replay has the recorded time, and no continuations. Other work on the cores changes that time, so run this alone.
- `cached_tokens_by_turn` is `recorded_cached_tokens_by_turn`. slime keeps the cache between these rollouts, so the later
  ones have found one more block of the system prompt in their first turn.

The last line is JSON.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import torch

from benchmarks import RESULTS, ROOT
from benchmarks.result_file import commit, machine
from megatron_rollout.distributed.ports import bind_socket
from megatron_rollout.runtime.threads import wait_until
from tests.chaos.slime import Slime
from trainer_hooks.compare import cli
from trainer_hooks.compare.budget import ROUNDS
from trainer_hooks.compare.servers import Process

_ROLLOUTS, _PROMPTS, _SAMPLES = 3, 3, 2
_BLOCK_TOKENS = 16
_CACHE = "--rollout-kv-cache-gb", "0.25"
_ANIMALS = ("goats", "hens", "cows", "ducks", "sheep", "geese", "pigs", "horses", "rabbits")
_QUESTION = (
    "{animals} live on a farm at the edge of a small village. In spring the farmer counts {first} of them in the barn, and "
    "in summer she buys {second} more at the market. None of them is sold or lost during the year. How many does she have "
    "in winter? Answer with the number."
)


def record(model: Path, directory: Path) -> list[Path]:
    """Run the recipe in slime with one server and no trainer, unless `directory` has its dumps already.

    Speculative decoding is off, as on the servers that replay the run. It could leave one more block in the prefix cache.
    """
    dumps = [directory / "dumps" / f"{rollout}.pt" for rollout in range(_ROLLOUTS)]
    if all(dump.exists() for dump in dumps):
        return dumps
    job = directory / "job"
    shutil.copytree(model, job / "hf", dirs_exist_ok=True)
    config = json.loads((model / "config.json").read_text())  # The testbed reads the keys of transformers 5.
    config["head_dim"] = config["hidden_size"] // config["num_attention_heads"]
    config["rope_parameters"] = {"rope_type": "default", "rope_theta": config["rope_theta"]}
    (job / "hf" / "config.json").write_text(json.dumps(config))
    with open(directory / "prompts.jsonl", "w") as file:
        for number, animals in enumerate(_ANIMALS):
            question = _QUESTION.format(animals=animals.title(), first=number + 3, second=7)
            print(json.dumps({"prompt": question, "answer": str(number + 10)}), file=file)
    slime = Slime.find(None, None)
    options = f"""--num-rollout {_ROLLOUTS} --debug-rollout-only --rollout-num-gpus 1 {" ".join(_CACHE)}
        --rollout-python {slime.write_rollout_python(directory)} --no-rollout-drafts
        --prompt-data {directory}/prompts.jsonl --apply-chat-template --rollout-max-response-len 72
        --rollout-batch-size {_PROMPTS} --n-samples-per-prompt {_SAMPLES} --global-batch-size {_PROMPTS * _SAMPLES}
        --custom-generate-function-path tool_agent.generate --custom-rm-path tool_agent.reward
        --save-debug-rollout-data {directory}/dumps/{{rollout_id}}.pt"""
    variables = slime._variables() | {"RAY_ENABLE_AUTO_CONNECT": "0"}
    variables["PYTHONPATH"] += f"{os.pathsep}{ROOT}/docs/recipes"
    command = [*slime._program(job, "train_host"), *options.split()]
    with open(directory / "slime.log", "w") as log:
        subprocess.run(command, env=os.environ | variables, stdout=log, stderr=log, check=True, timeout=1200)
    return dumps


def recorded_cached_tokens(dump: Path) -> list[int]:
    """Sum the cached tokens by turn, as slime's trace of each request has them."""
    totals: Counter[int] = Counter()
    for sample in torch.load(dump, weights_only=False)["samples"]:
        calls = [event["attrs"] for event in sample["trace"]["events"] if "cached_tokens" in event.get("attrs", ())]
        totals.update({turn: call["cached_tokens"] for turn, call in enumerate(calls)})
    return [totals[turn] for turn in sorted(totals)]


def update(model: Path, dump: Path, directory: Path) -> Path:
    """Take three steps of the policy gradient, each on one recorded sample."""
    from transformers import AutoModelForCausalLM, AutoTokenizer

    if not directory.exists():
        policy = AutoModelForCausalLM.from_pretrained(model, dtype=torch.float32)
        optimizer = torch.optim.Adam(policy.parameters(), lr=1e-6)
        for sample, advantage in zip(torch.load(dump, weights_only=False)["samples"], (1, -1, 1), strict=False):
            ids = torch.tensor([sample["tokens"]])
            labels = torch.full_like(ids, -100)
            response = slice(-sample["response_length"], None)
            labels[0, response] = ids[0, response].where(torch.tensor(sample["loss_mask"]).bool(), -100)
            (advantage * policy(ids, labels=labels).loss).backward()
            optimizer.step()
            optimizer.zero_grad()
        policy.save_pretrained(directory)
        AutoTokenizer.from_pretrained(model).save_pretrained(directory)
    return directory


@contextlib.contextmanager
def server(model: Path) -> Iterator[tuple[Process, str]]:
    with bind_socket("127.0.0.1") as probe:
        port = probe.getsockname()[1]
    flags = ["--model-path", str(model), "--port", str(port), "--rollout-max-requests", "16", *_CACHE]
    process = Process("a server", [sys.executable, "-m", "megatron_rollout.serve", *flags], verbose=True)
    try:
        yield process, f"http://127.0.0.1:{port}"
    finally:
        process.kill()


def is_healthy(process: Process, url: str) -> bool:
    process.check()
    with contextlib.suppress(httpx.TransportError):
        return httpx.get(f"{url}/health", trust_env=False).is_success
    return False


def halve_speed(process: Process) -> None:
    """Stop and continue a server's processes until they are gone."""
    members = process.members()
    with contextlib.suppress(ProcessLookupError):
        while True:
            for how in (signal.SIGSTOP, signal.SIGCONT):
                for pid in members:
                    os.kill(pid, how)
                time.sleep(0.05)


def measure(model: Path, directory: Path, rounds: int) -> dict[str, Any]:
    dumps = record(model, directory)
    models = {"first": model, "second": model, "changed": update(model, dumps[0], directory / "updated")}
    with contextlib.ExitStack() as stack:
        servers = {name: stack.enter_context(server(path)) for name, path in models.items()}
        wait_until(lambda: all(is_healthy(*one) for one in servers.values()), 600, 0.5)
        threading.Thread(target=halve_speed, args=(servers["changed"][0],), daemon=True).start()
        urls = [f"--url={name}={url}" for name, (_, url) in servers.items()]
        options = ["--flush-cache", "--repeats", str(rounds), "--report", f"{directory}/compare.json"]
        if status := cli.main([str(directory), *urls, *options]):
            sys.exit(status)
    return figures(json.loads((directory / "compare.json").read_text()), dumps)


def figures(report: dict[str, Any], dumps: list[Path]) -> dict[str, Any]:
    engines = report["engines"]
    return {
        "equal_ratio": engines["second"]["ratio"],
        "equal_interval": engines["second"]["ratio_interval"],
        "winner": report["winner"],
        "slowed_ratio": engines["changed"]["ratio"],
        "slowed_interval": engines["changed"]["ratio_interval"],
        "logprob_diff": {name: entry["logprob_diff"] for name, entry in engines.items()},
        "changed_is_reported": any(line.startswith("the logprobs of changed differ") for line in report["warnings"]),
        "cached_tokens_by_turn": [one["cached_tokens_by_turn"] for one in engines["first"]["rounds"]],
        "recorded_cached_tokens_by_turn": [recorded_cached_tokens(dump) for dump in dumps],
        "replay_to_recorded_time": engines["first"]["rollout_s"] / report["recording"]["rollout_s"],
        "mismatches": report["mismatches"],
        "continuations": sum(one["continuations"] for entry in engines.values() for one in entry["rounds"]),
        "report": report,
    }


def wrong_answers(result: dict[str, Any]) -> list[str]:
    """Return the keys of `result` that contradict what is known."""
    rounds = zip(result["cached_tokens_by_turn"], itertools.cycle(result["recorded_cached_tokens_by_turn"]))
    is_right = {
        "winner": result["winner"] is None,
        "equal_ratio": 0.8 < result["equal_ratio"] < 1.25,
        # On a busy machine, a process that was stopped gets some of its time back.
        "slowed_ratio": 0.35 < result["slowed_ratio"] < 0.75,
        "slowed_interval": result["slowed_interval"] is not None and result["slowed_interval"][1] < 1,
        "changed_is_reported": result["changed_is_reported"],
        "logprob_diff": max(result["logprob_diff"]["first"], result["logprob_diff"]["second"]) < 1e-3,
        "mismatches": not result["mismatches"],
        "continuations": result["continuations"] == 0,
        "cached_tokens_by_turn": all(
            own[1:] == recorded[1:] and 0 <= recorded[0] - own[0] <= _BLOCK_TOKENS for own, recorded in rounds
        ),
    }
    return [name for name, right in is_right.items() if not right]


def save(result: dict[str, Any], path: Path) -> int:
    """Add `result` to the file, which keeps its earlier ones. Return the exit status."""
    result["wrong"] = wrong_answers(result)
    earlier = []
    if path.exists():
        last = json.loads(path.read_text())
        earlier = [*last.pop("earlier", ()), last]
    path.write_text(
        json.dumps(result | {"machine": machine(), "commit": commit(), "earlier": earlier}, indent=1) + "\n"
    )
    print(json.dumps({name: value for name, value in result.items() if name != "report"}))
    return 1 if result["wrong"] else 0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--model", type=Path, help="a copy of HuggingFaceTB/SmolLM2-135M-Instruct (default: download it)"
    )
    parser.add_argument("--keep", type=Path, help="keep and reuse the recording and the changed weights here")
    parser.add_argument("--repeats", type=int, default=ROUNDS, help="the rounds of the comparison")
    parser.add_argument("--output", type=Path, default=RESULTS / "compare-cpu.json")
    args = parser.parse_args()
    if args.model is None:
        from megatron_rollout.model.hub import local_checkpoint

        args.model = Path(local_checkpoint("HuggingFaceTB/SmolLM2-135M-Instruct"))
    with tempfile.TemporaryDirectory(prefix="bench-compare-") as temporary:
        result = measure(args.model.resolve(), (args.keep or Path(temporary)).resolve(), args.repeats)
    return save(result, args.output)


if __name__ == "__main__":
    sys.exit(main())
