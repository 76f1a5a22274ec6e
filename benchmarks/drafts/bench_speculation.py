"""Acceptance and speed of speculative decoding. Each part updates its entries in --output.

    python -m benchmarks.drafts.bench_speculation ngram --prompts gsm8k/test.jsonl [--samples FILE]
    python -m benchmarks.drafts.bench_speculation head --samples FILE
    python -m benchmarks.drafts.bench_speculation mtp
    python -m benchmarks.drafts.bench_speculation real --data FOLDER
    python -m benchmarks.drafts.bench_speculation groups --data FOLDER
    python -m benchmarks.drafts.bench_speculation speed [--shape qwen3-4b] [--figures math worst speedup]    # needs a GPU
    python -m benchmarks.drafts.bench_speculation --quick    # mtp and speed with tiny sizes, also on a CPU

The first three measure tokens per step, for groups of 8 at temperature 1 with three drafts per step. `ngram` runs four
rollouts of new questions on SmolLM2-135M-Instruct with Gumbel noise, and reports the last. The others only fill the table,
so they run without drafts. `head` distills a draft head from the first three of those rollouts, and tries it on the last.
`mtp` trains a tiny model with an MTP head. `real` replays published responses, which `real_responses.py` lists.
`groups` replays them on several servers, and shows what the drafts lose if the router splits each prompt's group.

`speed` runs engines with random weights, so acceptance is SIMULATED: all drafts are computed and verified, and then a coin
decides. Each figure is relative to an engine with neither drafts nor Gumbel noise. Default drafts should give a `math` of
at least 1.1, and a `worst` of at least 0.95.

| Figure | Drafts | Acceptance | Workloads |
| --- | --- | --- | --- |
| `math`, `medium` | N-grams | That of the worst set of `real` | The one of that name |
| `worst` | N-grams | None | The worse of `math` and `medium` |
| `speedup` | A full-size MTP layer | 2 tokens per step | `math` |
"""

from __future__ import annotations

import argparse
import faulthandler
import gc
import json
import random
import tempfile
import time
from collections import defaultdict
from dataclasses import replace
from itertools import accumulate, pairwise
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch

from benchmarks import RESULTS
from benchmarks.drafts.simulated_acceptance import chances_for_two_tokens, real_chances, simulated
from benchmarks.quick import QUICK_SETTINGS, quick_shape
from benchmarks.result_file import machine
from benchmarks.server.rollout_workloads import WARMUPS, WORKLOADS, Workload, conversations
from benchmarks.shapes import write_config
from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.runtime import device
from megatron_rollout.types import DraftCounts, GenerationOutput, GenerationRequest, RolloutSpec, SamplingParams

Figures = dict[str, Any]
_RESULTS = RESULTS / "speculation.json"
#: A process that has not exited so long after its last result prints its stacks and ends with status 1.
_EXIT_S = 30
SPEED_FIGURES = ("math", "worst", "speedup")


def generate(engine: Any, requests: list[GenerationRequest]) -> tuple[Figures, list[GenerationOutput]]:
    """Run all requests at once, and return throughput and acceptance, and the outputs."""
    engine.drop_prefix_cache()
    gc.freeze()  # A server does so too.
    start, outputs = time.perf_counter(), []
    for request in requests:
        engine.check(request)
        engine.add(request)
    while engine.has_work:
        outputs += engine.step().finished
    tokens, drafts = sum(len(o.output_ids) for o in outputs), sum((o.drafts for o in outputs), DraftCounts())
    figures = {
        "samples": len(outputs),
        "tokens": tokens,
        "tokens_per_s": round(tokens / (time.perf_counter() - start), 1),
        "tokens_per_step": round(drafts.tokens_per_step, 3),
        "drafts_per_step": round(drafts.proposed / max(1, drafts.steps), 3),
    }
    print(figures, flush=True)
    return figures, outputs


def drafting_engine(checkpoint: str | Path, **settings: Any) -> Any:
    """Build an engine that always verifies three drafts."""
    from megatron_rollout.rank.rollout_rank import RolloutRank

    settings |= dict(speculative_adaptive=False, max_sequence_length=1024, num_cuda_graphs=4)
    settings["buffer_size_gb"] = max(2.0, settings.get("max_requests", 0) / 48)
    return RolloutRank(RolloutSpec(str(checkpoint), EngineConfig.for_device(device.device().type, **settings))).engine


def rollout(
    engine: Any, prompts: list[list[int]], tokens: int, first: int = 0
) -> tuple[Figures, list[GenerationOutput]]:
    """Sample 8 answers of at most `tokens` tokens to each prompt. Their ids, from `first` on, are their seeds."""
    requests = [
        GenerationRequest(str(seed), tuple(prompts[i // 8]), SamplingParams(max_new_tokens=tokens, seed=seed))
        for i, seed in enumerate(range(first, first + 8 * len(prompts)))
    ]
    figures, outputs = generate(engine, requests)
    del figures["tokens_per_s"]  # This engine is not warmed up.
    return figures, outputs


class Recorder:
    """Keeps the hidden state of each sampled token, and counts the steps by how many of their drafts were accepted."""

    def __init__(self, engine: Any) -> None:
        self.hidden: dict[str, list[torch.Tensor]] = defaultdict(list)
        self.accepted = np.zeros(engine.config.draft_tokens + 1, int)
        self._runner = engine.runner
        self._observe = engine.runner.drafter.observe
        engine.runner.drafter.observe = self.observe

    def observe(self, step: Any) -> None:
        self._observe(step)
        batch = step.batch
        hidden = step.hidden[self._runner.forward.inputs["scored"][: batch.scored_tokens], 0].half().cpu()
        counts = step.counts.tolist() if batch.width > 1 else [1] * batch.sampling
        parts = hidden.split([batch.width] * batch.decoding + [1] * (batch.sampling - batch.decoding))
        for sample, rows, count in zip(step.samples, parts, counts, strict=True):
            self.hidden[sample.request.request_id].append(rows[:count])
        if batch.width == len(self.accepted):
            self.accepted += np.bincount(counts[: batch.decoding], minlength=batch.width + 1)[1:]

    def answer(self, output: GenerationOutput) -> dict[str, Any]:
        """Return the fields of a `draft_head.Answer`."""
        hidden = torch.cat(self.hidden.pop(output.request_id))[: len(output.output_ids)].clone()
        return dict(prompt=output.prompt_ids, tokens=output.output_ids, seed=int(output.request_id), hidden=hidden)


def model_directory(model: str) -> str:
    from huggingface_hub import snapshot_download

    return model if Path(model).is_dir() else snapshot_download(model, allow_patterns=["*.json", "*.safetensors"])


@torch.inference_mode()
def refill(engine: Any, answers: list[dict[str, Any]]) -> None:
    """Show the drafter a saved rollout step by step, with logits that are computed again from its hidden states."""
    from megatron_rollout.engine.forward import output_logits
    from megatron_rollout.engine.sample import Sample
    from megatron_rollout.engine.speculation.drafter import Verified

    samples = [Sample(GenerationRequest("", each["prompt"], SamplingParams()), 1, (), False) for each in answers]
    for position in range(max(len(each["tokens"]) for each in answers)):
        slots = [slot for slot, each in enumerate(answers) if position < len(each["tokens"])]
        n, decoding = len(slots), len(slots) * bool(position)
        batch: Any = SimpleNamespace(decoding=decoding, sampling=n, scored_tokens=n, width=1)
        hidden = torch.stack([answers[slot]["hidden"][position] for slot in slots])[:, None]
        hidden = hidden.to(device.device(), engine.model.config.params_dtype)
        tokens, rows = torch.tensor([[answers[slot]["tokens"][position] for slot in slots], slots]).to(hidden.device)
        logits = output_logits(engine.model, hidden, engine.config)
        step = Verified(batch, [samples[slot] for slot in slots], rows, hidden, tokens, slice(n), 1, logits)
        engine.runner.drafter.observe(step)


def ngram(args: argparse.Namespace, directory: Path) -> Figures:
    from transformers import AutoTokenizer

    path, bounds = model_directory(args.model), [0, *accumulate(args.questions)]
    questions = [json.loads(line)["question"] for line in args.prompts.read_text().splitlines()[: bounds[-1]]]
    if len(questions) < bounds[-1]:
        raise SystemExit(f"{args.prompts} has {len(questions)} questions, but --questions asks for {bounds[-1]}")
    chats = [[{"role": "user", "content": question}] for question in questions]
    prompts = AutoTokenizer.from_pretrained(path).apply_chat_template(chats, add_generation_prompt=True)["input_ids"]
    answers = torch.load(args.samples)[:3] if args.samples and args.samples.exists() else []
    resumed = len(answers)
    if [{each["prompt"] for each in saved} for saved in answers] != [
        set(map(tuple, prompts[first:end])) for first, end in pairwise(bounds[: resumed + 1])
    ]:
        raise SystemExit(f"{args.samples} has rollouts of other questions; choose another file")
    drafting = dict(speculative_algorithm="ngram", sampling_noise="gumbel")
    engine = drafting_engine(path, max_requests=8 * max(args.questions), **drafting)
    for saved in answers:
        refill(engine, saved)
    recorder = Recorder(engine)
    for first, end in pairwise(bounds[resumed:]):
        engine.context.draft_length.choose = lambda *_, last=end == bounds[-1]: 3 if last else 0
        run, outputs = rollout(engine, prompts[first:end], 8 if args.quick else 384, 8 * first)
        answers.append([recorder.answer(output) for output in outputs])
        if args.samples:
            torch.save(answers, args.samples)
    run |= {"questions": args.questions, "resumed_after_rollouts": resumed}
    reached = recorder.accepted[::-1].cumsum()[::-1]
    run["acceptance"] = (reached[1:] / reached[:-1].clip(min=1)).round(3).tolist()  # Given that all before it were.
    run["earlier_tokens"] = sum(len(answer["tokens"]) for each in answers[:-1] for answer in each)
    return {"tokens_per_step": {"ngram_gumbel": run["tokens_per_step"]}, "runs": {"ngram_gumbel": run}}


def head(args: argparse.Namespace, directory: Path) -> Figures:
    from benchmarks.drafts.draft_head import Answer, learning_curve
    from megatron_rollout.model.checkpoint import HFReader

    *earlier, last = ([Answer(**fields) for fields in answers] for answers in torch.load(args.samples))
    read = HFReader(model_directory(args.model))
    names = [name for name in ("model.embed_tokens.weight", "lm_head.weight") if name in read]
    embedding, output = (read(name, 0, 0, read.shape(name)[0]).float() for name in (names[0], names[-1]))
    run = learning_curve(embedding, output, [answer for answers in earlier for answer in answers], last)
    return {"tokens_per_step": {"head": run["curve"][-1]["tokens_per_step"]}, "runs": {"head": run}}


def mtp(args: argparse.Namespace, directory: Path) -> Figures:
    from benchmarks.drafts.tiny_mtp import train

    held_out, losses = train(directory, steps=5 if args.quick else 1000)
    prompts = [held_out[100 * i : 100 * i + 16] for i in range(2 if args.quick else 64)]
    runs = {}
    for name, noise in (("mtp", "uniform"), ("mtp_gumbel", "gumbel")):
        engine = drafting_engine(directory, speculative_algorithm="mtp", sampling_noise=noise)
        runs[name] = rollout(engine, prompts, 48)[0] | losses
    return {"tokens_per_step": {name: run["tokens_per_step"] for name, run in runs.items()}, "runs": runs}


def real(args: argparse.Namespace, directory: Path) -> Figures:
    from benchmarks.drafts.real_responses import acceptance

    sets = acceptance(args.data)
    return {"tokens_per_step": {"real": min(one["tokens_per_step"] for one in sets.values())}, "real_responses": sets}


def groups(args: argparse.Namespace, directory: Path) -> Figures:
    from benchmarks.drafts.real_responses import group_splitting

    return {"group_splitting": group_splitting(args.data)}


def speed(args: argparse.Namespace, directory: Path) -> Figures:
    from megatron_rollout.engine.engine import Engine
    from megatron_rollout.model.build import build_model, randomize, transformer_config
    from megatron_rollout.model.families import MTPNames
    from megatron_rollout.model.hf_config import read_architecture
    from megatron_rollout.model.mtp import MTPHead

    a = read_architecture(write_config(quick_shape(args.shape) if args.quick else args.shape, directory))
    a = replace(a, family=replace(a.family, mtp=a.family.mtp or MTPNames()))
    sizes = QUICK_SETTINGS if args.quick else dict(buffer_size_gb=48.0)
    config = EngineConfig.for_device(device.device().type, max_sequence_length=a.max_positions, **sizes)
    model = build_model(
        a, transformer_config(a, dtype=getattr(torch, config.dtype)), max_sequence_length=a.max_positions
    )
    mtp_head = MTPHead(a, model) if "speedup" in args.figures else None
    randomize(torch.nn.ModuleList(filter(None, [model, mtp_head])), seed=0)

    def run(engine: Engine, work: Workload, scale: float) -> Figures:
        def request(number: int, prompt: list[int], rng: random.Random) -> GenerationRequest:
            sampling = SamplingParams(max_new_tokens=max(1, round(work.answer_length(rng) * scale)), ignore_eos=True)
            return GenerationRequest(str(number), tuple(prompt), sampling)

        starts = conversations(work, vocab=a.vocab_size, seed="math0", scale=scale)
        return generate(engine, [request(number, *start) for number, start in enumerate(starts)])[0]

    def measure(algorithm: str | None, acceptance: list[float], workloads: list[str]) -> dict[str, Figures]:
        """Use a new engine, which has to time its draft lengths during the measurement."""
        drafting = dict(speculative_algorithm=algorithm, speculative_num_steps=len(acceptance), sampling_noise="gumbel")
        settings = replace(config, **drafting) if algorithm else config
        with simulated(acceptance):
            engine = Engine(model, a, settings, groups=model.pg_collection, mtp=mtp_head)
            run(engine, WARMUPS[0], 0.01 if args.quick else 1.0)
            found = {name: run(engine, WORKLOADS[name], 0.005 if args.quick else args.scale) for name in workloads}
        del engine
        gc.unfreeze()
        gc.collect()
        return found

    cases = {
        "math": ("ngram", real_chances(), ["math", "medium"]),
        "worst": ("ngram", [0.0] * 3, ["math", "medium"]),
        "speedup": ("mtp", chances_for_two_tokens(args.drafts), ["math"]),
    }
    runs = {"plain": measure(None, [], sorted({name for figure in args.figures for name in cases[figure][2]}))}
    result: Figures = {"runs": runs, "speed_method": {}}
    for figure in args.figures:
        runs[figure] = measure(*cases[figure])
        speeds = {name: found["tokens_per_s"] for name, found in runs[figure].items()}
        ratios = {name: round(speed / runs["plain"][name]["tokens_per_s"], 3) for name, speed in speeds.items()}
        result |= ratios if figure == "math" else {figure: min(ratios.values())}
        print(figure, ratios, flush=True)
        method = {"acceptance": "simulated", "chances": cases[figure][1], "shape": args.shape, "scale": args.scale}
        result["speed_method"][figure] = method
    return result


def main() -> None:
    parts = {part.__name__: part for part in (ngram, head, mtp, real, groups, speed)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("part", nargs="?", choices=parts, help="default: mtp and speed")
    parser.add_argument("--prompts", type=Path, help="for ngram: JSON lines with a `question`")
    parser.add_argument("--questions", type=int, nargs=4, default=[16] * 4, help="for ngram: how many in each rollout")
    parser.add_argument("--samples", type=Path, help="where ngram saves its rollouts and resumes from; head reads them")
    parser.add_argument(
        "--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="for ngram and head: a name or directory"
    )
    parser.add_argument("--data", type=Path, help="for real and groups: the folder with the responses")
    parser.add_argument("--figures", nargs="+", choices=SPEED_FIGURES, default=SPEED_FIGURES, help="for speed")
    parser.add_argument("--shape", default="qwen3-4b", help="for speed: a name in shapes.py")
    parser.add_argument("--drafts", type=int, default=2, help="for `speedup`: --speculative-num-steps")
    parser.add_argument("--scale", type=float, default=1.0, help="for speed: a factor on the workload's lengths")
    parser.add_argument("--output", type=Path, default=_RESULTS)
    parser.add_argument("--quick", action="store_true")
    args = parser.parse_args()
    if args.part == "ngram" and not args.prompts:
        parser.error("ngram needs --prompts, for example the test.jsonl of GSM8K")
    if args.part in ("real", "groups") and not args.data:
        parser.error(f"{args.part} needs --data, a folder with the files that real_responses.py lists")
    if args.part == "head" and not (args.samples and args.samples.is_file()):
        parser.error("head needs --samples, a file that ngram has written with the same option")
    device.setup_process()
    from megatron_rollout.distributed.parallel import init_megatron, init_world

    init_world(torch.distributed.HashStore(), rank=0, world_size=1)
    init_megatron()
    for name in [args.part] if args.part else ["mtp", "speed"]:
        with tempfile.TemporaryDirectory() as directory:
            result = parts[name](args, Path(directory))
        result["machine"] = dict.fromkeys(result.get("runs", [name]), machine())
        print(json.dumps(result))
        if not args.quick:
            kept = json.loads(args.output.read_text()) if args.output.exists() else {}
            kept |= {key: kept.get(key, {}) | new if isinstance(new, dict) else new for key, new in result.items()}
            args.output.write_text(json.dumps(kept, indent=1) + "\n")
    faulthandler.dump_traceback_later(_EXIT_S, exit=True)
    device.synchronize()
    torch.distributed.destroy_process_group()  # NCCL's groups would otherwise end in no defined order.


if __name__ == "__main__":
    main()
