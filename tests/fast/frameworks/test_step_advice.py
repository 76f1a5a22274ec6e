"""The one hint on shorter steps: when it is logged, and which options the measured time and memory allow."""

import re
from argparse import Namespace

import pytest

from trainer_hooks.frameworks.driver.step_advice import StepSavings
from trainer_hooks.frameworks.options.lean_steps import Work
from trainer_hooks.frameworks.options.trainer_memory import KEEP_ACTIVATIONS, STAY_ON_GPU
from trainer_hooks.frameworks.rank.gpu_memory import GpuMemory
from trainer_hooks.samples.zero_advantages import LEAN, SKIP, SavingAdvice, StepTimes
from trainer_hooks.trainer.advice import saving_advice
from trainer_hooks.trainer.options import parse_args

GB = 10**9
STOCK = dict(recompute_granularity="full", recompute_method="uniform", pipeline_model_parallel_size=1)
STOCK |= dict(virtual_pipeline_model_parallel_size=None, colocate=True, offload_train=True)
STOCK |= dict(sglang_mem_fraction_static=0.7, offload_rollout=True)
TIMES = StepTimes(step_s=100, generation_s=40, passes_s=50, reference_s=10, offload_s=8)
#: A trainer of the size of Qwen3-4B's script on two kinds of GPU.
H200, H100 = (GpuMemory(f"{size} GB", size * GB, 18 * GB, 28 * GB, 20 * GB, 9216) for size in (150, 85))


def hints(caplog, shares=(0.0,) * 10, times=TIMES, work=(), ranks=(), advice=None, **given):
    advice = advice or SavingAdvice(StepSavings(Namespace(**STOCK | given), lambda: work, lambda: ranks))
    caplog.clear()
    for share in shares:
        advice.note_rollout(times, share)
    return caplog.messages


def advised(caplog, **arguments):
    text = "".join(hints(caplog, work=[Work.REFERENCE, Work.ZEROS], shares=[0.5] * 4, **arguments))
    return [option for option in (LEAN, KEEP_ACTIVATIONS, STAY_ON_GPU) if option in text]


def test_one_hint_names_every_option_with_its_seconds(caplog):
    (hint,) = hints(caplog, [0.5] * 10, work=[Work.REFERENCE, Work.ZEROS], ranks=[H200])
    # Nine tenths of 10 s and of half of 40 s; a quarter of the 22 s that remain; and the offloading.
    assert re.findall(r"save up to (\S+) s", hint) == ["27.0", "5.5", "8.0"] and "40 % shorter" in hint
    assert "the reference pass, and the samples whose advantage is zero (50% of the tokens)" in hint
    assert "48 of a GPU's 150 GB" in hint and "123 of a GPU's 150 GB" in hint


def test_the_hint_waits_until_it_would_save_a_tenth(caplog):
    zeros = dict(work=[Work.ZEROS])
    (hint,) = hints(caplog, [0.0] * 10 + [0.5] * 10, **zeros)
    assert "33% of the tokens" in hint and "15 % shorter" in hint
    assert hints(caplog, [0.22] * 10, **zeros) == hints(caplog, [0.5] * 10) == []
    assert hints(caplog, [0.9] * 10, StepTimes(1.0, 0.5, 0.4, 0), **zeros) == [], "fixed costs fill such short passes"
    assert hints(caplog, [1.0, 0.2, 0.2, 0.2], **zeros) == [], "the first rollout does not count"
    assert hints(caplog, [0.5] * 10, StepTimes(100, 95, 80, 0), **zeros) == [], "an asynchronous script waits"
    assert hints(caplog, [0.5] * 10, StepTimes(0, 0, 0, 0), **zeros) == [], "nothing was timed"


def test_a_later_hint_does_not_rely_on_the_early_measurement_of_memory(caplog):
    (hint,) = hints(caplog, [0.0] * 5 + [0.9] * 5, work=[Work.ZEROS], ranks=[H100])
    assert LEAN in hint and KEEP_ACTIVATIONS not in hint


@pytest.mark.parametrize(
    ("given", "options"),
    [
        (dict(ranks=[]), [LEAN]),
        (dict(ranks=[H200], lean_steps=True), [KEEP_ACTIVATIONS, STAY_ON_GPU]),
        (dict(ranks=[H200, H100]), [LEAN, KEEP_ACTIVATIONS]),
        (dict(ranks=[H100], pipeline_model_parallel_size=4), [LEAN]),
        (dict(ranks=[H100], pipeline_model_parallel_size=2, virtual_pipeline_model_parallel_size=2), [LEAN]),
        (dict(ranks=[H200._replace(peak=110 * GB)]), [LEAN, STAY_ON_GPU]),
        (dict(ranks=[H200._replace(activations=0)]), [LEAN, STAY_ON_GPU]),
        (dict(ranks=[H200], true_on_policy=True), [LEAN, STAY_ON_GPU]),
        (dict(ranks=[H200], recompute_method="block"), [LEAN, STAY_ON_GPU]),
        (dict(ranks=[H200], use_critic=True), [LEAN, KEEP_ACTIVATIONS]),
        (dict(ranks=[H200], colocate_memory_peak_device="gpu"), [LEAN, KEEP_ACTIVATIONS]),
        (dict(ranks=[H200], offload_rollout=False), [LEAN, STAY_ON_GPU]),
        (dict(ranks=[H200], offload_train=False), [LEAN, KEEP_ACTIVATIONS]),
        (dict(ranks=[H200], sglang_mem_fraction_static=None), [LEAN, KEEP_ACTIVATIONS]),
        (dict(ranks=[H200], rollout_kv_cache_gb=120), [LEAN, KEEP_ACTIVATIONS]),
    ],
)
def test_an_option_is_named_only_if_it_applies_and_fits_every_gpu(caplog, given, options):
    assert advised(caplog, **given) == options


def test_the_built_in_trainer_names_its_own_two_options_in_one_hint(caplog):
    advice = saving_advice(parse_args(["--use-kl-loss", "--kl-loss-coef", "0"]))
    (hint,) = hints(caplog, [0.5] * 10, advice=advice)
    assert "Leave out --use-kl-loss to save up to 10.0 s" in hint and f"Add {SKIP} to save up to 20.0 s" in hint
