"""Estimate the rollout memory of example scripts, and render docs/reference/scripts_FRAMEWORK.md."""

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace

from megatron_rollout.config import EngineConfig
from megatron_rollout.engine.cache.cache_size import kv_bytes_per_sample
from megatron_rollout.model.fp8_layout import with_fp8
from megatron_rollout.model.hf_config import read_architecture
from megatron_rollout.serve.args import _SGLANG_FRACTION, layout
from megatron_rollout.serve.attention_dp import obstacle
from megatron_rollout.serve.memory import weight_bytes
from megatron_rollout.serve.slowdowns import Server, slowdowns

#: Approximate device memory in bytes, as CUDA reports it.
GPUS = {"H100 80 GB": 79 * 2**30, "H200 141 GB": 139 * 2**30}
#: The scripts, or their folders, whose rollout and reward functions `tests/hosts/test_examples.py` runs.
RUN = {
    "slime": """coding_agent_rl/ fully_async/ geo3k_vlm_multi_turn/ multi_agent/ on_policy_distillation/run-qwen3-8B-opd.sh
        retool/retool_qwen3_4b_rl.sh search-r1/ strands_sglang/ tau-bench/""",
    "Miles": """experimental/multi_agent/ experimental/openenv/ experimental/search-r1/ experimental/tau-bench/
        experimental/verifiers/ geo3k_vlm/multi_turn/ on_policy_distillation/run-qwen3-8B-opd.sh retool_v2/""",
}
CHECKED = """\
"Functions ran" means that `tests/hosts/test_examples.py` runs the example's rollout and reward functions on a CPU server
behind the real router, with a scripted model and stand-ins for external services. Of `coding_agent_rl` and `verifiers`, only
the clients of the server run. Miles' functions are those of v0.1.0. The other scripts only parse.
"""


@dataclass(frozen=True)
class Memory:
    """The memory of one rollout server. Sizes are bytes per GPU, and `fraction` is --mem-fraction-static."""

    gpus: int
    weights: float
    kv_per_token: float
    kv_share: float
    fraction: float | None
    response_length: int
    #: Why it will be slower than with SGLang, and what to use instead, on the larger GPU.
    slowdowns: tuple[list[str], list[str]]
    groups: int = 1
    context: int = 0
    #: With attention DP, the same server without it.
    plain: "Memory | None" = None

    def kv_tokens(self, total):
        """Return the capacity of one group's KV cache on GPUs of `total` bytes, or 0 if it cannot hold one response."""
        cache = self.fraction * total - self.weights if self.fraction else EngineConfig.buffer_size_gb * 2**30
        tokens = int(cache * self.kv_share / self.kv_per_token)
        return tokens if tokens >= self.response_length and self.weights + cache <= total else 0

    def on(self, total):
        """Return the layout that the server takes on GPUs of `total` bytes: it gives up groups that are too small."""
        too_small = self.plain and self.kv_tokens(total) < min(self.context, self.plain.kv_tokens(total))
        return self.plain if too_small else self


@dataclass(frozen=True)
class Example:
    """One script. `problems` lists unsupported features, and `failure` says why the script could not be checked.

    `inexact` lists the further problems with --true-on-policy. `cells` is the largest number of trainer cells, or the
    problems with a single one. `unskippable` lists the further problems with --skip-zero-advantages.
    """

    script: str
    model_type: str
    problems: list[str]
    failure: str = ""
    memory: Memory | None = None
    inexact: Sequence[str] = ()
    cells: int | list[str] = 1
    unskippable: Sequence[str] = ()


def estimate_memory(args):
    """Return the `Memory` for a framework's parsed options, or None if the script starts no rollout server."""
    if args.debug_train_only:
        return None
    model, gpus = read_architecture(args.hf_checkpoint), args.rollout_num_gpus_per_engine
    stages = getattr(args, "sglang_pp_size", None) or 1
    asked = max(1, gpus // stages)
    model = with_fp8(model, args.hf_checkpoint, EngineConfig(fp8_weights="keep"))  # This is the default on both GPUs.
    groups = getattr(args, "sglang_dp_size", 1) if getattr(args, "sglang_enable_dp_attention", False) else 1
    plain = _memory(args, model, *layout(model, asked, stages), groups)
    deterministic = getattr(args, "sglang_enable_deterministic_inference", False)
    if groups == 1 or obstacle(model, tp=asked, pp=stages, groups=groups, deterministic=deterministic):
        return plain
    grouped = _memory(args, model.with_attention_dp(groups), asked // groups, 1, groups)
    context = getattr(args, "sglang_context_length", None) or model.max_positions
    return replace(grouped, groups=groups, context=context, plain=plain)


def _memory(args, model, tp, pp, attention_dp):
    fraction = getattr(args, "sglang_mem_fraction_static", None)
    budget = (fraction or _SGLANG_FRACTION) * max(GPUS.values())
    server = Server(args.hf_checkpoint, model, tp, pp, args.num_gpus_per_node, attention_dp, budget)
    length = args.rollout_max_response_len or 1
    dtype = "fp8_e4m3" if getattr(args, "sglang_kv_cache_dtype", None) == "fp8_e4m3" else "bfloat16"
    return Memory(
        gpus=args.rollout_num_gpus_per_engine,
        weights=weight_bytes(model, tp, pp),
        kv_per_token=kv_bytes_per_sample(model, length, tp=tp, pp=pp, dtype=dtype) / length,
        kv_share=0.5 if model.recurrent else 1.0,  # Recurrent states and snapshots take up to about half of the cache.
        fraction=fraction,
        response_length=length,
        slowdowns=slowdowns(server),
    )


def render(examples, framework, commit):
    accepted = [one for one in examples if not one.problems and not one.failure]
    serving = [one.memory for one in accepted if one.memory]
    single = sum(one.cells == 1 for one in accepted)
    fitting = " and ".join(
        f"**{sum(bool(m.on(size).kv_tokens(size)) for m in serving)}** on {gpu}" for gpu, size in GPUS.items()
    )
    text = f"""\
# {framework} example scripts with Megatron rollouts

With `--rollout-backend megatron` added, the options of **{len(accepted)} of {len(examples)}** scripts are accepted.
Of the {len(serving)} that start rollout servers, the estimate below fits {fitting},
and **{sum(not one.inexact for one in accepted if one.memory)}** accept [`--true-on-policy`](../true_on_policy.md).

`tests/hosts/support/scripts.py` generates this page for commit `{commit[:12]}`. It passes each script's options through the
launcher and the framework's parser, with a `config.json` reconstructed from those options. Nothing is trained.

{CHECKED}
## Accepted

Memory is calculated, not measured. A server fits if the script's `--sglang-mem-fraction-static` holds the weights and the
KV cache of at least one full-length response. The KV cache capacity per server is in parentheses; a small one limits the
batch size. With [attention DP](../layouts.md#attention-dp), it is the number of groups × the capacity of each. Activations,
the trainer's memory and per-group settings in `--sglang-config` are not included.

[INT4 checkpoints](../models.md) run in bfloat16, so they need more memory than in SGLang.
If a script does not fit, raise `--rollout-num-gpus-per-engine` or `--sglang-mem-fraction-static`.

"Most cells" is the largest `--num-trainer-cells` that the script's GPUs, parallel sizes and options allow.
[Memory](../fault_tolerance.md#choosing-the-number-of-trainer-cells) can lower it. **{single}** scripts allow only one cell,
and so [return to a checkpoint](../checkpoints.md#a-run-with-one-cell) when a trainer GPU fails.
**{sum(_skip_column(one) == "yes" for one in accepted)}** accept [`--skip-zero-advantages`](../zero_advantages.md).

"""
    header = [
        "Script",
        "Model type",
        "Most cells",
        "GPUs per server",
        "Weights per GPU",
        *(f"Fits {gpu}" for gpu in GPUS),
    ]
    rows = [
        [
            *(one.script, one.model_type, _cells_column(one.cells), *_memory_columns(one.memory)),
            *(_exact_column(one), _skip_column(one), checked(one.script, framework)),
        ]
        for one in accepted
    ]
    text += _table([*header, "`--true-on-policy`", "`--skip-zero-advantages`", "Checked"], rows)
    on_largest = {one.script: one.memory.on(max(GPUS.values())) for one in accepted if one.memory}
    if slower := [(script, *memory.slowdowns) for script, memory in on_largest.items() if memory.slowdowns[0]]:
        text += f"""
## Probably slower than with SGLang

The server warns at its start about these **{len(slower)}** scripts. The reasons follow from the
[design](../layouts.md) and are not measured. The suggested layouts fit an H200.

"""
        rows = [[script, "; ".join(why), "; ".join(map(_quoted, instead))] for script, why, instead in slower]
        text += _table(["Script", "Why", "Use instead"], rows)
    if rows := [[one.script, one.model_type, _reason(one.problems)] for one in examples if one.problems]:
        text += "\n## Unsupported\n\n" + _table(["Script", "Model type", "Reason"], rows)
    if unread := [f"- {one.script}\n" for one in examples if one.failure]:
        text += f"""
## Not checked

The options of these scripts could not be parsed here, so try them with the launcher in your own setup.

{"".join(unread)}"""
    return text


def checked(script, framework):
    has_run = script.startswith(tuple(f"examples/{path}" for path in RUN[framework].split()))
    return "functions ran" if has_run else "only parses"


def _reason(problems):
    """Join the first problem of each option."""
    by_option = {}
    for problem in problems:
        by_option.setdefault(problem.partition(": ")[0], problem)
    return "; ".join(by_option.values())


def _cells_column(cells):
    if isinstance(cells, int):
        return str(cells)
    reasons = "; ".join(dict.fromkeys(problem.partition(": ")[0] for problem in cells))
    return "none: " + reasons.replace("--num-trainer-cells 1", "its parallel sizes do not fit its GPUs")


def _exact_column(example):
    """Keep of each problem what it names, without the remedy."""
    if example.memory is None:
        return ""
    names = (
        re.sub(r"^(--true-on-policy|true_on_policy) (does not cover |excludes )?|[:;] .*", "", p)
        for p in example.inexact
    )
    return f"no: {'; '.join(names)}" if example.inexact else "yes"


def _skip_column(example):
    names = [problem.split()[0].rstrip(":") for problem in example.unskippable]
    names += [] if isinstance(example.cells, int) else ["it has no cells"]
    return f"no: {'; '.join(names)}" if names else "yes"


def _quoted(remedy):
    return f"`{remedy}`" if remedy.startswith("--") else remedy


def _memory_columns(memory):
    if memory is None:
        return ["no rollouts", "", *[""] * len(GPUS)]
    fits = [_capacity(memory, total) for total in GPUS.values()]
    return [str(memory.gpus), f"{memory.on(max(GPUS.values())).weights / 1e9:.1f} GB", *fits]


def _capacity(asked, total):
    memory = asked.on(total)
    if not (tokens := memory.kv_tokens(total)):
        return "**no**"
    groups = f"{memory.groups} × " * (memory.groups > 1)
    return f"yes ({groups}{tokens // 1000:,}k tokens{', without attention DP' * (memory is not asked)})"


def _table(header, rows):
    cells = [
        [" ".join(cell.split()).replace("|", "\\|") for cell in row] for row in [header, ["---"] * len(header), *rows]
    ]
    return "".join(f"| {' | '.join(row)} |\n" for row in cells)
