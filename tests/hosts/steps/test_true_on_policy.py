"""--true-on-policy in front of slime, with the GPU kernels in Triton's interpreter."""

import argparse
import contextlib
import functools
import importlib
import json
import logging
import sys
from pathlib import Path

import numpy as np
import pytest
import torch
import transformers
from delta_job import replace_by_delta
from framework_runs import LIMIT_S
from installed_framework import installed
from interpreted_kernels import servers_python, use_interpreter
from launched import logprob_differences, train
from moe_job import make_moe_job
from safetensors.torch import save_file
from worlds import Harness, TrainActor, World, answers, call, distance, tracking_module, weights, without_failures

from megatron_rollout.config.flags import ConfigError
from tests.chaos.testbed.job import make_job
from tests.chaos.testbed.job import options as local_layers
from trainer_hooks.audit import audit
from trainer_hooks.events.log import iter_events
from trainer_hooks.frameworks.launcher.on_policy import use_exact_training
from trainer_hooks.frameworks.options.args import add_launcher_arguments
from trainer_hooks.frameworks.options.rope import use_rope_scaling
from trainer_hooks.frameworks.seam.settings import Settings

#: The script's own init hook must still run. Few and short micro-batches save the interpreter's time.
INTERPRETED = f"--custom-megatron-init-path {__name__}.interpret --micro-batch-size 4 --data-pad-size-multiplier 8"
TP2 = "--tensor-model-parallel-size 2 --sequence-parallel"
EP2 = "--expert-model-parallel-size 2 --expert-tensor-parallel-size 1"
CP2 = "--context-parallel-size 2"
RECOMPUTE = "--recompute-granularity full --recompute-method uniform --recompute-num-layers 1"
REPORTER = "trainer_hooks.frameworks.rank.on_policy"

pytestmark = [pytest.mark.only("slime"), pytest.mark.timeout(LIMIT_S + 60)]


def interpret(args):
    """Run in each train actor. In a whole run, also write its metrics and its reports of differences to files.

    The driver's log has no output of Ray's workers.
    """
    use_interpreter()
    if not args.save_debug_train_data:
        return
    directory = Path(args.save_debug_train_data).parents[1]
    reporter = logging.getLogger(REPORTER)
    reporter.setLevel(logging.INFO)
    reporter.addHandler(logging.FileHandler(directory / "differences.log"))
    trackers = tracking_module()
    log = trackers.log

    def record(args, metrics, step_key):
        with (directory / "metrics.jsonl").open("a") as file:
            file.write(json.dumps(metrics, default=float) + "\n")
        log(args, metrics, step_key)

    trackers.log = record


@pytest.fixture(scope="module")
def interpreted_servers():
    with servers_python() as python, pytest.MonkeyPatch.context() as patch:
        patch.setattr("launched.PYTHON", python)
        yield


async def alternating_reward(args, sample):
    """Random rewards may be equal within a group, and its step would then leave the weights as they are."""
    return sample.index % 2


def launch(directory, options, rollouts=3, experts=0, prepare=lambda job: None):
    """Run the framework's training script. Return all differences of old logprobs, and each logged metric's values."""
    prepare(make_moe_job(directory / "job", rollouts=rollouts, experts=experts))
    sizes = "--rollout-batch-size 2 --global-batch-size 4 --rollout-max-response-len 4"
    options += f" --custom-rm-path {__name__}.alternating_reward"
    train(directory, f"{INTERPRETED} {sizes} --rollout-temperature 0.8 {options}", rollouts)
    differences = logprob_differences(directory, rollouts)
    logged = map(json.loads, (directory / "metrics.jsonl").read_text().splitlines())
    steps = {row["train/step"]: row for row in logged if "train/loss" in row}
    return torch.cat(differences), lambda name: [steps[step][f"train/{name}"] for step in sorted(steps)]


def assert_exact(differences, metric, rollouts=3):
    """Each rollout has two steps. Only the second one is off-policy."""
    assert len(differences) >= rollouts * 8 and not differences.any()
    assert metric("train_rollout_logprob_abs_diff") == metric("train_rollout_logprob_max_diff") == [0.0, 0.0] * rollouts
    assert metric("ppo_kl")[0::2] == [0.0] * rollouts and all(metric("ppo_kl")[1::2])


def assert_no_difference_is_reported(directory, rollouts):
    reports = (directory / "differences.log").read_text().splitlines()
    assert reports == ["--true-on-policy: logprobs differ from the rollout's by at most 0"] * (2 * rollouts)


def gpus(trainer, server):
    """The testbed gives Ray two GPUs more than --trainer-cell-size."""
    sizes = f"--actor-num-gpus-per-node {trainer} --rollout-num-gpus {server} --rollout-num-gpus-per-engine {server}"
    return f"--trainer-cell-size {max(1, trainer + server - 2)} {sizes}"


SLIME_LAYOUTS = {
    "ep2-from-tp2": (8, f"{gpus(2, 2)} {EP2} {RECOMPUTE} --micro-batch-size 2"),
    "pp2-from-tp4": (0, f"{gpus(2, 4)} --pipeline-model-parallel-size 2 --micro-batch-size 2"),
    "tp2-from-tp1": (0, f"{gpus(2, 1)} {TP2} {RECOMPUTE} --rollout-top-p 0.9 --sglang-speculative-algorithm NGRAM"),
}


@pytest.mark.parametrize("layout", SLIME_LAYOUTS)
def test_slime_trains_on_the_bits_of_its_rollouts(tmp_path, interpreted_servers, layout):
    experts, options = SLIME_LAYOUTS[layout]
    assert_exact(*launch(tmp_path, f"--true-on-policy {options}", experts=experts))


def test_cells_of_tp1_stay_exact_for_a_server_of_tp2_when_one_is_killed(tmp_path, interpreted_servers):
    cells = "--num-trainer-cells 2 --on-cell-failure wait --inject-fault before_vote:SIGKILL:trainer:1@1"
    assert_exact(*launch(tmp_path, f"--true-on-policy {cells} --micro-batch-size 2 --rollout-num-gpus-per-engine 2"))
    assert audit(iter_events(tmp_path / "events/events.jsonl"), heals=1).problems == []


def transformer_engine_spec(args, config, vp_stage):
    """Replaces the testbed's `--spec` by the layers that the frameworks build without one."""
    from megatron.core.models.gpt.gpt_layer_specs import get_gpt_decoder_block_spec

    return get_gpt_decoder_block_spec(config, use_transformer_engine=True, vp_stage=vp_stage)


def replace_by_glm4_moe(job):
    """Write a GLM-4.5 with the job's sizes. As published, its router bias is float32 and far from 0."""
    dense = json.loads((job / "hf/config.json").read_text())
    same = "vocab_size hidden_size num_hidden_layers num_attention_heads num_key_value_heads head_dim intermediate_size"
    same += " max_position_embeddings tie_word_embeddings eos_token_id pad_token_id bos_token_id rms_norm_eps"
    config = transformers.Glm4MoeConfig(
        **{name: dense[name] for name in same.split()},
        rope_parameters=dense["rope_parameters"] | {"partial_rotary_factor": 0.5},
        n_routed_experts=8,
        num_experts_per_tok=2,
        moe_intermediate_size=32,
        first_k_dense_replace=0,
        use_qk_norm=True,
        architectures=["Glm4MoeForCausalLM"],
    )
    torch.manual_seed(0)
    tensors = {}
    for name, tensor in transformers.Glm4MoeForCausalLM(config).bfloat16().state_dict().items():
        layer, _, fused = name.partition(".experts.")
        for expert, matrices in enumerate(tensor if fused else ()):
            parts = fused.split("_")[:-1]
            for part, matrix in zip(parts, matrices.chunk(len(parts)), strict=True):
                tensors[f"{layer}.experts.{expert}.{part}_proj.weight"] = matrix.clone()
        if not fused:
            tensors[name] = 3 + 0.01 * torch.randn(8) if name.endswith("correction_bias") else tensor
    save_file(tensors, job / "hf/model.safetensors", metadata={"format": "pt"})
    config.save_pretrained(job / "hf")


GLM4_MOE = """--rotary-percent 0.5 --num-experts 8 --moe-router-topk 2 --moe-ffn-hidden-size 32 --moe-grouped-gemm
    --moe-shared-expert-intermediate-size 32 --moe-token-dispatcher-type alltoall --moe-router-dtype fp32
    --moe-router-pre-softmax --moe-router-score-function sigmoid --moe-router-enable-expert-bias
    --moe-router-bias-update-rate 0.001 --moe-router-load-balancing-type seq_aux_loss --moe-aux-loss-coeff 0"""
IN_BFLOAT16 = {
    "cp2-tp2": (lambda job: None, f"{gpus(4, 1)} {TP2} {CP2} --rollout-top-p 0.9"),
    "low-memory": (lambda job: None, f"{gpus(2, 1)} {TP2} --low-memory-logprobs"),
    "router-bias": (replace_by_glm4_moe, f"{gpus(1, 1)} {GLM4_MOE}"),
}


@pytest.mark.transformer_engine
@pytest.mark.parametrize("case", IN_BFLOAT16)
def test_slime_is_exact_in_bfloat16_over_a_weight_update(tmp_path, monkeypatch, interpreted_servers, case):
    monkeypatch.setenv("TESTBED_BFLOAT16", "1")
    prepare, options = IN_BFLOAT16[case]
    options += f" --true-on-policy --transformer-impl transformer_engine --spec {__name__} transformer_engine_spec"
    differences, metric = launch(tmp_path, options, rollouts=2, prepare=prepare)
    print(f"{int(differences.count_nonzero())} of {len(differences)} logprobs differ")
    assert_exact(differences, metric, rollouts=2)
    assert_no_difference_is_reported(tmp_path, rollouts=2)


def test_without_the_option_the_logprobs_differ(tmp_path, interpreted_servers):
    differences, metric = launch(tmp_path, gpus(1, 1), rollouts=1)
    assert differences.any() and any(metric("train_rollout_logprob_abs_diff"))


class Recording(TrainActor):
    def init(self, *arguments, **options):
        start = super().init(*arguments, **options)
        self.found = {"log_probs": {}, "ref_log_probs": {}, "gradients": {}, "warnings": []}
        handler = logging.Handler(logging.WARNING)
        handler.emit = lambda record: self.found["warnings"].append(record.getMessage())
        logging.getLogger(REPORTER).addHandler(handler)
        step = self.optimizer.step

        def record_first_gradients():
            for name, parameter in self.model[0].named_parameters():
                if parameter.requires_grad:
                    self.found["gradients"].setdefault(name, parameter.main_grad.numpy().copy())
            return step()

        self.optimizer.step = record_first_gradients
        return start

    def compute_log_prob(self, iterators, *rest, **options):
        return self._keep(super().compute_log_prob(iterators, *rest, **options), iterators, options)

    def _compute_log_prob(self, iterators, *rest, **options):
        """Miles has this name for it."""
        return self._keep(super()._compute_log_prob(iterators, *rest, **options), iterators, options)

    def _keep(self, found, iterators, options):
        tokens = iterators[0].rollout_data["tokens"]
        name = f"{options['store_prefix']}log_probs"
        self.found[name] = {tuple(t.tolist()): p.tolist() for t, p in zip(tokens, found[name], strict=True)}
        return found

    def recorded(self):
        parameters = self.model[0].named_parameters()
        return self.found | {"weights": {name: parameter.detach().numpy().copy() for name, parameter in parameters}}


def exact_arguments(args, *options):
    given = ["--true-on-policy", "--rollout-backend", "megatron", *options]
    vars(args).update(vars(add_launcher_arguments(argparse.ArgumentParser()).parse_args(given)))
    use_exact_training(args)
    use_rope_scaling(installed(), args)


@contextlib.contextmanager
def started(job, options, ranks=1, exact=True, layers=local_layers, **settings):
    given = f"{INTERPRETED} {options} --actor-num-gpus-per-node {ranks}".split()
    with Harness(job, *given, options=layers) as host:
        if exact:
            exact_arguments(host.args)
        for name, value in settings.items():
            setattr(Settings(host.args), name, value)
        host.worlds = [World(Recording, host.args, ranks, host.log, "actor")]
        without_failures(answers(host.worlds))
        yield host


def train_once(job, options, ranks=1, dp=1, exact=True):
    """Return the old logprobs by sample, the gradient norms, and the weights before and after one rollout."""
    with started(job, options, ranks, exact) as host:
        (start,) = weights(host.worlds)
        call(host.worlds, "train", 0, host.batch(0, dp_size=dp))
        logprobs = {key: row for found in call(host.worlds, "recorded")[0] for key, row in found["log_probs"].items()}
        norms = [m["train/grad_norm"] for m in call(host.worlds, "metrics")[0][0] if "train/grad_norm" in m]
        return logprobs, norms, start, weights(host.worlds)[0]


def record(job, options, *rest, **more):
    """Return what each rank has recorded in one rollout."""
    with started(job, options, *rest, **more) as host:
        call(host.worlds, "train", 0, host.batch(0, dp_size=1))
        return call(host.worlds, "recorded")[0]


def with_transformer_engine(*arguments):
    return importlib.import_module("trial_runs").with_transformer_engine(*arguments)


def check_context_parallelism(dense, options, ranks, layers):
    """Require that it changes no logprob, and that --true-on-policy changes no gradient."""
    common = "--make-vocab-size-divisible-by 2 --micro-batch-size 8"
    exact, plain = (record(dense, f"{common} {CP2} {options}", ranks, flag, layers) for flag in (True, False))
    (alone,) = record(dense, common, layers=layers)
    assert len(alone["log_probs"]) == 16
    for tokens, row in alone["log_probs"].items():
        assert sorted(exact[0]["log_probs"][tokens] + exact[-1]["log_probs"][tokens]) == sorted(row)
    errors = [
        np.linalg.norm(ours["gradients"][name] - gradient) / np.linalg.norm(gradient)
        for ours, theirs in zip(exact, plain, strict=True)
        for name, gradient in theirs["gradients"].items()
    ]
    print(f"the largest relative error of {len(errors)} gradients is {max(errors):.1e}")
    assert all(error < 1e-4 for error in errors)


@pytest.mark.transformer_engine
def test_context_parallelism_changes_no_logprob_and_the_option_no_gradient(dense):
    check_context_parallelism(dense, TP2, 4, with_transformer_engine)


LLAMA_3_1 = dict(
    rope_type="llama3", factor=8.0, low_freq_factor=1.0, high_freq_factor=4.0, original_max_position_embeddings=8192
)
SCALED_ROPE = {
    "llama3": (LLAMA_3_1 | dict(factor=32.0, original_max_position_embeddings=16), "--use-rope-scaling"),
    "yarn": (dict(rope_type="yarn", factor=4.0, original_max_position_embeddings=64), ""),
}


def job_with_rope(directory, rope):
    path = make_job(directory, rollouts=1) / "hf/config.json"
    config = json.loads(path.read_text())
    path.write_text(json.dumps(config | {"rope_parameters": config["rope_parameters"] | rope}))
    return directory


@torch.no_grad()
def distance_from_transformers(job, logprobs):
    """Return the largest error of the responses' `logprobs`, which are keyed by their samples' tokens."""
    model = transformers.AutoModelForCausalLM.from_pretrained(job / "hf", dtype=torch.float32)
    errors = []
    for tokens, row in logprobs.items():
        ids = torch.tensor(tokens)
        expected = model(ids[None]).logits[0, :-1].log_softmax(1).gather(1, ids[1:, None])[-len(row) :, 0]
        errors.append(float((torch.tensor(row) - expected).abs().max()))
    return max(errors)


@pytest.mark.parametrize("kind", SCALED_ROPE)
@pytest.mark.parametrize("layers", ["local", pytest.param("transformer_engine", marks=pytest.mark.transformer_engine)])
def test_without_the_option_the_trainer_has_the_logprobs_of_transformers(tmp_path, kind, layers):
    rope, options = SCALED_ROPE[kind]
    job, errors = job_with_rope(tmp_path, rope), {}
    options += f" --make-vocab-size-divisible-by 2 --use-kl-loss --ref-load {job}/hf"
    command = local_layers if layers == "local" else with_transformer_engine
    for launcher in (False, True):
        with Harness(job, *options.split(), options=command, add=add_launcher_arguments) as host:
            if launcher:
                use_rope_scaling(installed(), host.args)
            host.start(actor=Recording)
            call(host.worlds, "train", 0, host.batch(0, dp_size=1))
            ((recorded,),) = call(host.worlds, "recorded")
        errors[launcher] = max(
            distance_from_transformers(job, recorded[name]) for name in ("log_probs", "ref_log_probs")
        )
    print(f"{kind}: the largest error is {errors[True]:.1e}, and {errors[False]:.1e} in the framework alone")
    assert errors[True] < 1e-5 < 1e-3 < errors[False]


@pytest.mark.transformer_engine
@pytest.mark.parametrize(("kind", "kl"), [("yarn", 0.0), ("llama3", 0.0), ("llama3", 0.1)])
def test_the_trainer_has_the_rope_of_the_checkpoint(tmp_path, kind, kl):
    """Without a KL term, the reference model runs the trainer's own modules, from which the gradient also comes."""
    rope, options = SCALED_ROPE[kind]
    job = job_with_rope(tmp_path, rope)
    options += f" --make-vocab-size-divisible-by 2 --use-kl-loss --kl-loss-coef {kl} --ref-load {job}/hf"
    (exact,), (plain,) = (record(job, options, exact=flag, layers=with_transformer_engine) for flag in (True, False))
    error = functools.partial(distance_from_transformers, job)
    assert max(error(exact["log_probs"]), error(exact["ref_log_probs"])) < 1e-5 < 1e-3 < error(plain["log_probs"])
    assert (exact["ref_log_probs"] == exact["log_probs"]) == bool(kl)


@pytest.mark.parametrize(
    ("options", "current", "steps"), [("", True, 2), ("--use-rollout-logprobs", True, 1), ("", False, 0)]
)
def test_a_difference_on_current_weights_is_a_warning(dense, options, current, steps):
    """The job's rollout logprobs are made up. Without old logprobs, only the first step has the rollout's weights."""
    (found,) = record(dense, options, samples_are_current=current)
    assert len(found["warnings"]) == steps and all("current weights" in line for line in found["warnings"])


@pytest.mark.parametrize(("resumes", "warnings"), [(False, [2, 2]), (True, [0, 0])])
def test_a_difference_in_the_first_rollout_of_a_fresh_run_is_a_warning_in_any_script(dense, resumes, warnings):
    with started(dense, f"--custom-megatron-init-path {__name__}.as_if_generated", resumes_run=resumes) as host:
        assert not Settings(host.args).samples_are_current
        for rollout, count in enumerate(warnings):
            call(host.worlds, "train", rollout, host.batch(rollout, dp_size=1))
            assert len(call(host.worlds, "recorded")[0][0]["warnings"]) == count


def as_if_generated(args):
    """Run in a train actor, which then takes recorded samples for generated ones."""
    use_interpreter()
    args.load_debug_rollout_data = None


@pytest.mark.parametrize(
    ("script", "settings", "is_redundant"),
    [
        ("train.py", {}, True),
        ("train.py", {"use_rollout_routing_replay": False}, True),
        ("train.py", {"global_batch_size": 8}, False),
        ("train.py", {"partial_rollout": True}, False),
        ("train_async.py", {}, False),
    ],
)
def test_routing_replay_is_turned_off_only_where_it_is_redundant(
    experts, monkeypatch, caplog, script, settings, is_redundant
):
    args = Harness(experts, "--use-rollout-routing-replay", "--global-batch-size", "16").args
    vars(args).update(settings, load_debug_rollout_data=None)
    monkeypatch.setattr(sys, "argv", [script])
    assert args.use_routing_replay
    with contextlib.nullcontext() if is_redundant else pytest.raises(ConfigError, match="--use-routing-replay: it is"):
        exact_arguments(args)
    assert (args.use_routing_replay or args.use_rollout_routing_replay) != is_redundant
    assert ("turns off routing replay" in caplog.text) == is_redundant


@pytest.mark.parametrize(
    ("script", "settings", "current"),
    [("train.py", {}, True), ("train_async.py", {}, False), ("train.py", {"partial_rollout": True}, False)],
)
def test_only_synchronous_rollouts_count_as_current(dense, monkeypatch, script, settings, current):
    args = Harness(dense).args
    vars(args).update(settings, load_debug_rollout_data=None)
    monkeypatch.setattr(sys, "argv", [script])
    exact_arguments(args)
    assert Settings(args).samples_are_current == current


@pytest.mark.parametrize(
    ("job", "options", "ranks", "dp"),
    [
        ("dense", "--tensor-model-parallel-size 4 --sequence-parallel", 4, 1),  # The model has two KV heads.
        ("experts", f"{EP2} {RECOMPUTE} --moe-router-load-balancing-type aux_loss --moe-aux-loss-coeff 0.1", 2, 2),
        ("experts", f"{TP2} --expert-model-parallel-size 4 --expert-tensor-parallel-size 1", 4, 2),
    ],
)
def test_layouts_change_no_logprob_and_the_option_no_gradient(request, job, options, ranks, dp):
    directory = request.getfixturevalue(job)
    options += " --make-vocab-size-divisible-by 2"  # Without the option, padding of the vocabulary changes the softmax.
    logprobs, norms, start, end = train_once(directory, options, ranks, dp)
    assert len(logprobs) == 16 and logprobs == train_once(directory, "")[0]
    other_logprobs, other_norms, _, other_end = train_once(directory, options, ranks, dp, exact=False)
    assert other_logprobs != logprobs
    assert len(norms) == 2 and norms == pytest.approx(other_norms, rel=1e-4)
    assert distance(start, end) > 1e-3 and distance(end, other_end) < 1e-5


def test_experts_that_each_tp_rank_holds_whole_are_trained_as_on_one_rank(experts):
    """With neither EP nor expert TP, each TP rank runs all experts on its own tokens. The norm counts them once."""

    def weights_and_norms(options, ranks):
        with started(experts, f"--make-vocab-size-divisible-by 2 {options}", ranks) as host:
            call(host.worlds, "train", 0, host.batch(0, dp_size=1))
            logged = call(host.worlds, "metrics")[0][0]
            norms = [metrics["train/grad_norm"] for metrics in logged if "train/grad_norm" in metrics]
            return [rank["weights"] for rank in call(host.worlds, "recorded")[0]], norms

    (first, second), norms = weights_and_norms(f"{TP2} --expert-tensor-parallel-size 1", 2)
    (alone,), right_norms = weights_and_norms("", 1)
    assert len(norms) == 2 and norms == pytest.approx(right_norms, rel=1e-4)
    names = [name for name in first if ".experts." in name]
    assert names
    for name in names:
        assert np.array_equal(first[name], second[name]), name
        assert abs(first[name] - alone[name]).max() < 1e-5, name


def test_what_is_not_covered_is_rejected_by_name(experts):
    args = Harness(experts).args
    vars(args).update(context_parallel_size=2, allgather_cp=True, fp8="e4m3", use_rollout_routing_replay=True)
    vars(args).update(expert_tensor_parallel_size=2, tensor_model_parallel_size=16)
    with pytest.raises(ConfigError) as error:
        exact_arguments(args)
    names = ["--allgather-cp", "--fp8", "--use-rollout-routing-replay", "--expert-tensor-parallel-size", "16"]
    assert len(error.value.problems) == len(names) and all(name in str(error.value) for name in names)


@pytest.mark.parametrize("settings", [{"spec": None}, {"megatron_to_hf_mode": "bridge"}])
def test_gated_deltanet_needs_the_layers_of_the_framework(tmp_path, settings):
    args = Harness(make_job(tmp_path, rollouts=0)).args
    replace_by_delta(tmp_path / "hf", "qwen3_5")
    exact_arguments(args)
    vars(args).update(settings)
    with pytest.raises(ConfigError, match="Megatron's own Gated DeltaNet"):
        exact_arguments(args)


def test_a_server_without_an_exact_layout_is_rejected_by_its_option(dense):
    args = Harness(dense).args
    args.rollout_num_gpus_per_engine = 32
    with pytest.raises(ConfigError, match=r"--rollout-num-gpus-per-engine 32: .* 8 would"):
        exact_arguments(args)
