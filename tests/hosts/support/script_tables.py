"""Estimate the rollout memory of example scripts, and render docs/reference/scripts_FRAMEWORK.md."""

import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field

from script_servers import on_hopper, options_of_server

from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.config.flags import ConfigError
from megatron_rollout.model.fp8_layout import with_fp8
from megatron_rollout.model.hf_config import read_architecture
from megatron_rollout.serve.args import _SGLANG_FRACTION, make_spec
from megatron_rollout.serve.attention_dp import group_tokens
from megatron_rollout.serve.memory import weight_bytes
from megatron_rollout.serve.slowdowns import Server, slowdowns
from trainer_hooks.frameworks.options.lean_steps import Needs, Work, omitted
from trainer_hooks.frameworks.servers.drafts import option_dropping_late_groups

#: Approximate device memory in bytes, as CUDA reports it.
GPUS = {"H100 80 GB": 79 * 2**30, "H200 141 GB": 139 * 2**30}
#: slime's scripts, or their folders, whose rollout and reward functions `tests/hosts/rollouts/test_examples.py` runs.
RUN = """coding_agent_rl/ fully_async/ geo3k_vlm_multi_turn/ multi_agent/ on_policy_distillation/run-qwen3-8B-opd.sh
    retool/retool_qwen3_4b_rl.sh search-r1/ strands_sglang/ tau-bench/"""
#: The scripts that Miles itself rejects, each with the flag that is left out to check the rest.
MISTAKES = {
    "examples/infra_features/p2p_weight_transfer/run.py": "--sglang-load-format dummy",  # It is passed as one word.
    "examples/lora/run-kimi-k25-megatron-lora.sh": "--filter-zero-reward-samples",
    "scripts/run_gemma_4_26b_a4b.py": "--use-dynamic-batch-size",
    "scripts/run_gemma_4_31b.py": "--use-dynamic-batch-size",
}


@dataclass(frozen=True)
class Memory:
    """One rollout server of a script.

    Attributes:
        caches: For each of `GPUS`, its attention DP groups and the tokens of each, or None if one response does not fit.
        asked_groups: The groups that it has with enough memory.
        weights, slowdowns: On the larger GPU, its bytes per GPU, why it will be slower than SGLang, and what to use instead.
        drafts: Its speculative algorithm, or else "deterministic" or "late groups" if that turns the default one off.
    """

    gpus: int
    caches: list[tuple[int, int] | None]
    asked_groups: int
    weights: float
    slowdowns: tuple[list[str], list[str]]
    drafts: str | None


@dataclass(frozen=True)
class Example:
    """One script. `problems` lists unsupported features, and `failure` says why the script could not be checked.

    `inexact` lists the further problems with --true-on-policy. `cells` is the largest number of trainer cells, or the
    problems with a single one. `unskippable` lists the further problems with --skip-zero-advantages, and
    `needs_logits` those with --low-memory-logprobs. `needs` says what --lean-steps keeps, with a cell if it can have one.
    """

    script: str
    model_type: str
    problems: list[str]
    failure: str = ""
    memory: Memory | None = None
    inexact: Sequence[str] = ()
    cells: int | list[str] = 1
    unskippable: Sequence[str] = ()
    needs_logits: Sequence[str] = ()
    needs: Needs = field(default_factory=dict)


def estimate_memory(args):
    """Return the `Memory` for a framework's parsed options, or None if the script starts no rollout server."""
    if args.debug_train_only:
        return None
    flags = options_of_server(args)
    if not flags.true_on_policy:
        flags.rollout_fp8_weights = "keep"  # This is the default on both GPUs.
    *specs, roomy = (_spec_on(flags, total) for total in (*GPUS.values(), 4096 << 30))
    caches = [spec and (spec.attention_dp, group_tokens(spec)) for spec in specs]
    caches = [cache if cache and cache[1] >= (args.rollout_max_response_len or 1) else None for cache in caches]
    last = specs[-1]
    groups, tp, pp = (last.attention_dp, last.attention_tp, last.pp) if last else (1, flags.tp_size, flags.pp_size)
    model = with_fp8(read_architecture(args.hf_checkpoint), args.hf_checkpoint, EngineConfig(fp8_weights="keep"))
    model, budget = (
        model.with_attention_dp(groups),
        (flags.mem_fraction_static or _SGLANG_FRACTION) * max(GPUS.values()),
    )
    is_deterministic = roomy.engine.deterministic
    why_off = "deterministic" if is_deterministic else "late groups" if option_dropping_late_groups(args) else None
    return Memory(
        gpus=args.rollout_num_gpus_per_engine,
        caches=caches,
        asked_groups=roomy.attention_dp,
        weights=weight_bytes(model, tp, pp),
        slowdowns=slowdowns(Server(args.hf_checkpoint, model, tp, pp, args.num_gpus_per_node, flags.dp_size, budget)),
        drafts=roomy.engine.speculative_algorithm or why_off,
    )


def _spec_on(flags, total):
    """Return the server's settings on GPUs of `total` bytes, or None if it rejects them."""
    try:
        with on_hopper(total):
            return make_spec(flags)
    except ConfigError:
        return None


def render(examples, framework, release, is_recorded=False):
    """Return the page. `is_recorded` is for Miles, which omits the samples whose advantage is zero itself."""
    accepted = [one for one in examples if not one.problems and not one.failure]
    serving = [one.memory for one in accepted if one.memory]
    drafts = Counter(memory.drafts for memory in serving)
    single = sum(one.cells == 1 for one in accepted)
    lean = Counter(work for one in accepted for work in omitted(one.needs))
    fitting = " and ".join(
        f"**{sum(bool(m.caches[number]) for m in serving)}** on {gpu}" for number, gpu in enumerate(GPUS)
    )
    ran = f"""\
`tests/hosts/rollouts/test_examples.py` also runs the rollout and reward functions of these examples on a CPU server,
with a scripted model and stubs of external services: {", ".join(f"`{path}`" for path in RUN.split())}.
Of `coding_agent_rl` and `verifiers`, only the clients of the server run."""
    skips = f"""**{sum(_skip_column(one) == "yes" for one in accepted)}** accept
[`--skip-zero-advantages`](training_step.md#skip-those-samples-in-every-rollout),
but a model that a bridge builds, as with LoRA, is checked again when it has loaded, and may then be rejected.
"""
    omissions = f""".
With cells, it omits the samples whose advantage is zero ("zeros") in **{lean[Work.ZEROS]}**.
Its column also names the options for which it keeps a pass. The next column has the usual reasons for keeping the zeros."""
    if is_recorded:
        ran = """\
The options are those that Miles records in its `tests/snapshots`, of the scripts for NVIDIA's GPUs. Stand-ins replace the
packages and the SGLang flags that only Miles' image has. Miles itself rejects the following scripts, so each is counted
without one flag:

""" + "\n".join(f"- `{script}` without `{flag}`" for script, flag in MISTAKES.items())
        skips, omissions = "", ".\nIts column also names the options for which it keeps that pass."
    text = f"""\
# {framework} example scripts with Megatron rollouts

With `--rollout-backend megatron` added, the options of **{len(accepted)} of {len(examples)}** scripts are accepted.
Of the {len(serving)} that start rollout servers, the estimate below fits {fitting},
and **{sum(not one.inexact for one in accepted if one.memory)}** accept [`--true-on-policy`](true_on_policy.md).

`tests/hosts/support/scripts.py` generates this page for {release}. It passes each script's options through the
launcher and the framework's parser, with a `config.json` reconstructed from those options. Nothing is trained.

{ran}

## Accepted

The KV cache's tokens are calculated, without activations, the trainer or `--sglang-config`. With
[attention DP](servers.md#attention-dp), they are given as groups × tokens. Where the weights and one full-length response
do not fit, raise `--rollout-num-gpus-per-engine` or `--sglang-mem-fraction-static`.

**{drafts["ngram"]}** scripts get [speculative decoding](servers.md#speculative-decoding) with n-grams, and
**{drafts["mtp"]}** ask for the MTP head of their checkpoint.
**{drafts["late groups"]}** get none, because they drop the groups that finish late.

"Most cells" is the largest `--num-trainer-cells` that the script's GPUs, parallel sizes and options allow.
[Memory](../fault_tolerance.md#choosing-the-number-of-trainer-cells) can lower it. **{single}** scripts allow only one cell,
and so [return to a checkpoint](../fault_tolerance.md#a-run-with-one-cell) when a trainer GPU fails.
{skips}\
**{sum(not one.needs_logits for one in accepted)}** accept [`--low-memory-logprobs`](training_step.md#low-memory-logprobs).

[`--lean-steps`](training_step.md#lean-steps) omits the reference pass in **{lean[Work.REFERENCE]}** scripts{omissions}

"""
    header = [
        "Script",
        "Model type",
        "Most cells",
        "GPUs per server",
        "GB of weights per GPU",
        *(f"Tokens on {gpu}" for gpu in GPUS),
        "Speculative decoding",
    ]
    rows = [
        [
            *(one.script, one.model_type, _cells_column(one.cells), *_memory_columns(one.memory)),
            *(
                _exact_column(one),
                _lean_column(one.needs),
                *[_skip_column(one)] * (not is_recorded),
                _verdict(one.needs_logits),
            ),
        ]
        for one in accepted
    ]
    options = (
        "`--true-on-policy`",
        "`--lean-steps` omits",
        *["`--skip-zero-advantages`"] * (not is_recorded),
        "`--low-memory-logprobs`",
    )
    text += _table([*header, *options], rows)
    if slower := [(one.script, *one.memory.slowdowns) for one in accepted if one.memory and one.memory.slowdowns[0]]:
        text += f"""
## Probably slower than with SGLang

The server warns at its start about these **{len(slower)}** scripts. The reasons follow from the
[design](servers.md#choosing-a-layout) and are not measured. The suggested layouts fit an H200.

"""
        by_advice = {}
        for script, why, instead in slower:
            by_advice.setdefault(("; ".join(why), "; ".join(map(_quoted, instead))), []).append(script)
        rows = [[", ".join(scripts), *advice] for advice, scripts in by_advice.items()]
        text += _table(["Scripts", "Why", "Use instead"], rows)
    if rows := [[one.script, one.model_type, _reason(one.problems)] for one in examples if one.problems]:
        text += "\n## Unsupported\n\n" + _table(["Script", "Model type", "Reason"], rows)
    if unread := [f"- {one.script}\n" for one in examples if one.failure]:
        text += f"""
## Not checked

The options of these scripts could not be parsed here, so try them with the launcher in your own setup.

{"".join(unread)}"""
    return text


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
    return "none: " + reasons.replace("the parallel sizes do not fit", "its parallel sizes do not fit its GPUs")


def _exact_column(example):
    """Keep of each problem what it names, without the remedy."""
    if example.memory is None:
        return ""
    names = (
        re.sub(r"^(--true-on-policy|true_on_policy) (does not cover |excludes )?|[:;] .*", "", p)
        for p in example.inexact
    )
    return f"no: {'; '.join(names)}" if example.inexact else "yes"


def _lean_column(needs):
    names = {Work.REFERENCE: "reference", Work.ZEROS: "zeros"}
    kept = [f"keeps {names[work]}: {', '.join(why)}" for work, why in needs.items() if why and work is not Work.ZEROS]
    return "; ".join([", ".join(map(names.get, omitted(needs))) or "nothing", *kept])


def _skip_column(example):
    return _verdict(example.unskippable, *([] if isinstance(example.cells, int) else ["it has no cells"]))


def _verdict(problems, *more):
    names = [*(problem.split()[0].rstrip(":") for problem in problems), *more]
    return f"no: {'; '.join(names)}" if names else "yes"


def _quoted(remedy):
    return f"`{remedy}`" if remedy.startswith("--") else remedy


def _memory_columns(memory):
    if memory is None:
        return ["no rollouts", "", *[""] * len(GPUS), ""]
    fits = [_capacity(cache, memory.asked_groups) for cache in memory.caches]
    drafts = {"ngram": "n-grams", "mtp": "MTP", None: "none"}.get(memory.drafts, f"none: {memory.drafts}")
    return [str(memory.gpus), f"{memory.weights / 1e9:.1f}", *fits, drafts]


def _capacity(cache, asked_groups):
    if cache is None:
        return "**no**"
    groups, tokens = cache
    each = f"{groups} × " * (groups > 1)
    return f"{each}{tokens // 1000:,}k{', without attention DP' * (groups < asked_groups)}"


def _table(header, rows):
    cells = [
        [" ".join(cell.split()).replace("|", "\\|") for cell in row] for row in [header, ["---"] * len(header), *rows]
    ]
    return "".join(f"| {' | '.join(row)} |\n" for row in cells)
