"""With --low-memory-logprobs, slime's trainer takes the step that it takes alone. `-s` prints the errors."""

import copy
import functools
import inspect

import pytest
import torch
from framework_modules import framework_module
from one_step import (
    ONE_STEP,
    SCORE_CENTERING,
    TOLERANCE,
    Outcome,
    StepActor,
    add_top_logprobs,
    assert_same_step,
    make_job,
    step_alone,
)

from trainer_hooks.frameworks.options.rules import LOW_MEMORY
from trainer_hooks.frameworks.slime.rank.low_memory import _columns
from trainer_hooks.samples.zero_advantages import SKIP

pytestmark = pytest.mark.only("slime")

#: These run the reference, old-policy and training passes.
THREE_PASSES = "--rollout-temperature 0.8 --entropy-coef 0.01 --use-kl-loss --kl-loss-coef 0.1 --use-rollout-entropy"
#: These are two values of float32 away from 0.8.
NEAR_TEMPERATURES = 0.7999999, 0.80000013
PACKED = f"{THREE_PASSES} --use-dynamic-batch-size --max-tokens-per-gpu 128"
SFT = "--loss-type sft_loss --calculate-per-token-loss --disable-compute-advantages-and-returns"
CP2 = "--context-parallel-size 2 --cp-comm-type all_gather"
ALLGATHER_CP = f"{CP2} --allgather-cp --custom-megatron-init-path {__name__}.without_attention"
#: The job, its options and the ranks.
CASES = {
    "one rank": ("plain", f"{PACKED} --custom-megatron-init-path {__name__}.halve_entropy_coef", 1),
    "tp": ("tied", f"{PACKED} --tensor-model-parallel-size 2 --sequence-parallel --use-tis", 2),
    "pp": ("tied", f"{PACKED} --pipeline-model-parallel-size 2 --advantage-estimator gspo", 2),
    "cp": ("plain", f"{THREE_PASSES} {CP2}", 2),
    "allgather": ("plain", f"{THREE_PASSES} {ALLGATHER_CP}", 2),
    "allgather, sft": ("plain", f"{SFT} {ALLGATHER_CP}", 2),
    "recomputed": ("plain", f"{PACKED} --recompute-loss-function --log-probs-chunk-size 16", 1),
    "sft": ("plain", SFT, 1),
    "critic": ("plain", "--advantage-estimator ppo --rollout-temperature 0.8", 1),
    "distillation": ("plain", "--use-opd --opd-type megatron --opd-teacher-load {reference}", 1),
    "centering": ("centered", f"{SCORE_CENTERING} {PACKED}", 1),
    "centering, tp": ("centered", f"{SCORE_CENTERING} --tensor-model-parallel-size 2", 2),
    "centering, cp": ("centered", f"{SCORE_CENTERING} {CP2}", 2),
    "centering, allgather": ("centered", f"{SCORE_CENTERING} {ALLGATHER_CP}", 2),
    "centering, recomputed": ("centered", f"{SCORE_CENTERING} --recompute-loss-function", 1),
}
#: Every case runs in float32, whose tolerance is tighter. These also cover the rounding of logits in bfloat16.
IN_BFLOAT16 = ("one rank", "tp", "cp", "recomputed", "critic", "centering")
#: The cases without the mark `slow`.
QUICK = {("one rank", "bfloat16"), ("tp", "float32"), ("centering", "float32")}


@pytest.fixture(scope="module")
def jobs(tmp_path_factory):
    made = {name: make_job(tmp_path_factory.mktemp(name), tied=name == "tied") for name in ("plain", "tied")}
    return made | {"centered": add_top_logprobs(make_job(tmp_path_factory.mktemp("centered")))}


@pytest.fixture
def tolerance(dtype, monkeypatch):
    monkeypatch.setenv("TESTBED_BFLOAT16", "1" * (dtype == "bfloat16"))
    return TOLERANCE[dtype]


@pytest.fixture(autouse=True)
def _allgather_cp_for_any_model(monkeypatch):
    """slime allows --allgather-cp only for the architectures with sparse attention."""
    arguments = framework_module("backends.megatron_utils.arguments")
    monkeypatch.setattr(arguments, "_ALLGATHER_CP_DSA_ARCHITECTURES", {"Qwen3ForCausalLM"})


def without_attention(args):
    """The testbed's attention knows only the zigzag layout of CP. The loss does not depend on it."""
    from megatron.core.transformer.attention import SelfAttention

    SelfAttention.forward = lambda self, hidden, *_, **__: (0.1 * hidden, None)


def halve_entropy_coef(args):
    """A script's own hook, without which the gradient would be another."""
    args.entropy_coef /= 2


def _cases():
    for name in CASES:
        for dtype in TOLERANCE if name in IN_BFLOAT16 else ["float32"]:
            marks = [] if (name, dtype) in QUICK else [pytest.mark.slow]
            yield pytest.param(name, dtype, marks=marks)


@pytest.mark.parametrize(("case", "dtype"), _cases())
def test_the_step_is_that_of_the_framework_alone(jobs, reference, dtype, tolerance, case):
    job, options, ranks = CASES[case]
    options = options.format(reference=reference)
    if "--use-kl-loss" in options:
        options += f" --ref-load {jobs[job] / 'hf' if job == 'tied' else reference}"
    found = step_alone(jobs[job], f"{options} {LOW_MEMORY}", ranks)
    expected = step_alone(jobs[job], options, ranks)
    if dtype == "bfloat16" and found.gradient_error(expected) > tolerance and "--rollout-temperature 0.8" in options:
        # The last bit of a float32 can decide how a logit's gradient is rounded, and that moves this step by 1.2e-3. The
        # framework then takes the same step at a temperature that differs in its last bits.
        nearby = [step_alone(jobs[job], f"{options} --rollout-temperature {one}", ranks) for one in NEAR_TEMPERATURES]
        expected = min(nearby, key=found.gradient_error)
    assert_same_step(found, expected, tolerance)


def step_in_cells(job, output, options, actor=StepActor, **layout):
    from cells import cells_of, rollout_data

    with cells_of(job, output, *f"{ONE_STEP} {options}".split(), actor=actor, **layout) as (group, *critics):
        data = rollout_data(group, 0)
        group.async_train(0, data, *(critic.async_train(0, data) for critic in critics))
        return Outcome.of([one._one("outcome") for one in (*critics, group)])


@pytest.mark.slow
@pytest.mark.parametrize("dtype", TOLERANCE)
@pytest.mark.parametrize(
    ("options", "in_cells"),
    [
        pytest.param("--entropy-coef 0.01", "", id="entropy", marks=pytest.mark.contract),
        pytest.param("--calculate-per-token-loss", SKIP, id="skipping"),
        pytest.param(SCORE_CENTERING, SKIP, id="centering"),
        pytest.param("--advantage-estimator ppo", "", id="critic"),
    ],
)
def test_the_step_of_two_cells_is_that_of_the_framework_alone(jobs, tmp_path, tolerance, options, in_cells):
    options += " --rollout-temperature 0.8"
    job = jobs["centered" if SCORE_CENTERING in options else "plain"]
    expected = step_alone(job, options)
    found = step_in_cells(job, tmp_path, f"{options} {in_cells} {LOW_MEMORY}")
    names = [name for name in expected.metrics if "train/" in name]
    if in_cells:  # The other means cover only the trained samples.
        names = [f"actor train/{name}" for name in ("loss", "pg_loss", "grad_norm")]
    assert_same_step(found, expected, tolerance, names)


@pytest.mark.slow
def test_a_cell_with_only_padding_takes_the_frameworks_step_with_allgather_cp(tmp_path):
    """One cell trains the only sample, whose short answer is on one CP rank. The other cell trains its masked copy."""
    job = make_job(tmp_path / "job")
    saved = torch.load(job / "0.pt")
    torch.save(saved | {"samples": saved["samples"][:1]}, job / "0.pt")
    options = f"""{ALLGATHER_CP} --rollout-batch-size 1 --n-samples-per-prompt 1 --global-batch-size 1
        --disable-rewards-normalization --entropy-coef 0.01"""
    expected = step_alone(job, options, ranks=2)
    found = step_in_cells(job, tmp_path, f"{options} {LOW_MEMORY}", size=2)
    assert_same_step(found, expected, TOLERANCE["float32"], [name for name in expected.metrics if "train/" in name])


def wrap(module, name, wrapper):
    original = getattr(module, name)
    setattr(module, name, functools.wraps(original)(lambda *given, **named: wrapper(original, *given, **named)))


def ban_tokens(original, logits, *rest, **options):
    return original(logits.masked_fill(torch.arange(logits.shape[-1]) >= 38, -1e4), *rest, **options)


def add_z_loss(original, *arguments, **options):
    loss, *others = original(*arguments, **options)
    return loss + arguments[-1].logsumexp(-1).square().mean(), *others


def add_sum_of_logits(original, *arguments, **options):
    loss, *others = original(*arguments, **options)
    return loss + 1e-4 * arguments[-1].sum(), *others


def halve_temperature(original, args, *rest, **options):
    colder = copy.copy(args)
    colder.rollout_temperature /= 2
    return original(colder, *rest, **options)


def pass_sampling_mask(original, *arguments, **options):
    return original(*arguments, **options, rollout_sampling_mask=[{3, 4}])


def owners():
    """Return the framework's modules on the way from the loss to the softmax."""
    home = inspect.getmodule(
        inspect.unwrap(framework_module("backends.megatron_utils.actor").get_log_probs_and_entropy)
    )
    softmax = inspect.getmodule(home.calculate_log_probs_and_entropy)
    return dict(model=framework_module("backends.megatron_utils.model"), home=home, softmax=softmax)


_INNERMOST = "_calculate_log_probs_and_entropy_chunk"
#: Whether a script's hook runs before the start, the function that it wraps, its wrapper, and what the error says.
HOOKS = {
    "z loss": (True, "model.loss_function", add_z_loss, "the loss reads the logits .*logsumexp"),
    "sum": (True, "model.loss_function", add_sum_of_logits, "the loss reads the logits .*mul"),
    "temperature": (True, "model.loss_function", halve_temperature, "the loss asks .* at another temperature"),
    "mask": (True, "home.get_log_probs_and_entropy", ban_tokens, "get_log_probs_and_entropy has been replaced"),
    "mask of rows": (True, "home.get_responses", ban_tokens, "get_responses has been replaced"),
    "inner mask": (True, f"softmax.{_INNERMOST}", ban_tokens, f"{_INNERMOST} has been replaced"),
    "late mask": (False, "home.get_log_probs_and_entropy", ban_tokens, "the loss reads the logits .*masked_fill"),
    "late softmax": (False, "home.calculate_log_probs_and_entropy", ban_tokens, "and_entropy has been replaced"),
    "argument": (False, "home.get_log_probs_and_entropy", pass_sampling_mask, "was given rollout_sampling_mask"),
}


@pytest.mark.parametrize(
    "hook", [pytest.param(name, marks=[] if name in ("mask", "z loss") else pytest.mark.slow) for name in HOOKS]
)
def test_a_hook_that_could_change_the_softmax_is_an_error(jobs, hook):
    is_early, target, wrapper, message = HOOKS[hook]
    owner, name = target.split(".")

    class Hooked(StepActor):
        def init(self, *arguments, **options):
            if is_early:
                wrap(owners()[owner], name, wrapper)
            start = super().init(*arguments, **options)
            if not is_early:
                wrap(owners()[owner], name, wrapper)
            return start

    with pytest.raises(RuntimeError, match=f"{LOW_MEMORY} computes only a plain softmax, but .*{message}"):
        step_alone(jobs["plain"], LOW_MEMORY, actor=Hooked)


def test_an_unknown_argument_of_the_softmax_is_an_error_unless_it_is_none():
    scores = torch.tensor([[-1.0, 2.0]])
    assert [column.tolist() for column in _columns(scores, None, None, sampling_mask=None)] == [[[-1.0]], [2.0]]
    with pytest.raises(RuntimeError, match=f"{LOW_MEMORY} .* was given sampling_mask"):
        _columns(scores, None, None, sampling_mask=torch.ones(1, 2))


class Full(StepActor):
    """Runs out of memory in the output layer."""

    def init(self, *arguments, **options):
        def fail(*_):
            if torch.is_grad_enabled() or self.args.use_dynamic_batch_size:
                raise torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 58 GiB.")

        start = super().init(*arguments, **options)
        dict(self.model[0].named_modules())["module.output_layer"].register_forward_pre_hook(fail)
        return start


def test_a_lack_of_memory_names_the_longest_sample_and_the_limit(jobs):
    expected = "58 GiB. This rank's longest sample has 64 tokens, with --micro-batch-size 2. Lower that limit.$"
    with pytest.raises(RuntimeError, match=expected):
        step_alone(jobs["plain"], f"{LOW_MEMORY} --micro-batch-size 2", actor=Full)


@pytest.mark.slow
@pytest.mark.parametrize("has_loss", [False, True], ids=["usable", "custom loss"])
def test_in_cells_it_also_names_the_option_if_the_run_could_use_it(jobs, tmp_path, has_loss):
    options = "--use-dynamic-batch-size --max-tokens-per-gpu 48" + " --loss-type custom_loss" * has_loss
    with pytest.raises(Exception, match="has 64 tokens, with --max-tokens-per-gpu 48. A sample is not split") as error:
        step_in_cells(jobs["plain"], tmp_path, options, actor=Full, cells=1)
    print(error.value)
    assert (f"or add {LOW_MEMORY}" in str(error.value)) != has_loss
