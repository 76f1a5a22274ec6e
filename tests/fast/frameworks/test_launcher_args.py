"""Translation of RL framework options, and the launcher. These tests start no processes."""

from __future__ import annotations

import argparse
import re
import shutil
import subprocess
import sys
import types
from argparse import Namespace

import pytest
from fake_framework import EITHER, MILES, SLIME, faked, table
from saving_runs import Script

from megatron_rollout.config.flags import ConfigError
from megatron_rollout.model.hf_config import read_architecture
from megatron_rollout.serve.args import make_spec, parse
from megatron_rollout.serve.supervisor import run_cell
from trainer_hooks.frameworks.checkpoints import resume
from trainer_hooks.frameworks.launcher import launch as host_launch
from trainer_hooks.frameworks.launcher.launch import install, launch
from trainer_hooks.frameworks.options.args import add_launcher_arguments, trainer_cell_problems
from trainer_hooks.frameworks.seam.adapter import use_adapter
from trainer_hooks.frameworks.seam.settings import Settings
from trainer_hooks.frameworks.seam.targets import Target
from trainer_hooks.frameworks.servers.command import replace_sglang, server_command
from trainer_hooks.frameworks.slime.framework_classes import derive_actor
from trainer_hooks.frameworks.slime.servers import serving_cluster


def host_args(checkpoint, *given: str, **others) -> Namespace:
    """Parse our options as a framework would, and add the framework options that we read."""
    args = add_launcher_arguments(argparse.ArgumentParser()).parse_args(["--rollout-backend", "megatron", *given])
    defaults = dict(
        hf_checkpoint=str(checkpoint), rollout_num_gpus_per_engine=1, num_gpus_per_node=8, seed=1, colocate=False,
        update_weight_transfer_mode="broadcast", update_weight_mode="full", multimodal_keys=None,
        partial_rollout=False, rollout_function_path=None,
    )  # fmt: skip
    vars(args).update({**defaults, **others})
    return args


def problems_in(framework, args):
    return use_adapter(framework).rollout_problems(args)


def test_moe_scripts_are_accepted(checkpoints):
    args = host_args(
        checkpoints["qwen3_moe"], sglang_ep_size=4, use_rollout_routing_replay=True, experts_shared_outer_loras=True
    )
    assert list(problems_in(MILES, args)) == []


def test_server_options_of_newer_miles_versions(checkpoints):
    later = dict(
        rollout_sampling_logprobs_mode="selected", rollout_top_p=1.0, update_weight_transfer_mode="broadcast_packed"
    )
    assert problems_in(MILES, host_args(checkpoints["qwen3"], **later, rollout_top_k=-1)) == []
    found = problems_in(MILES, host_args(checkpoints["qwen3"], **later, rollout_top_k=8, use_output_store=True))
    assert [line.split(":")[0] for line in found] == ["--use-output-store"]


def started(checkpoint, *given: str, sglang: str) -> Namespace:
    """Return our server's parsed options when a framework starts SGLang with the options `sglang`."""
    words = replace_sglang(
        lambda: f"/host/python -m sglang.launch_server --model-path {checkpoint} {sglang}",
        server_command(host_args(checkpoint, "--rollout-python", "/cells/python", *given)),
    ).split()
    start = words.index("megatron_rollout.serve") + 1
    assert (
        words[0] == "env" and "PYTHONPATH" in words[:start] and words[start - 3 : start - 1] == ["/cells/python", "-m"]
    )
    return parse(words[start:])


def test_a_server_is_started_with_sglangs_options_and_ours(checkpoints):
    sglang = (
        "--host 0.0.0.0 --port 15000 --tp-size 2 --context-length 96 --max-running-requests 6 --enable-memory-saver"
    )
    args = started(checkpoints["qwen3"], "--rollout-kv-cache-gb", "0.5", "--deterministic", sglang=sglang)
    spec = make_spec(args)
    assert (args.port, spec.tp, spec.pp, spec.releasable_weights) == (15000, 2, 1, True)
    engine = spec.engine
    assert (engine.max_sequence_length, engine.max_requests, engine.buffer_size_gb) == (96, 6, 0.5)
    assert engine.deterministic and not engine.return_routed_experts
    sglang = "--ep-size 2 --tp-size 2 --enable-return-routed-experts --load-format dummy"
    spec = make_spec(started(checkpoints["qwen3_moe"], sglang=sglang))
    assert spec.engine.return_routed_experts and not spec.load_weights


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ("", ("ngram", "gumbel")),
        ("--no-rollout-drafts", (None, "uniform")),
        ("--rollout-drafts", ("ngram", "gumbel")),
        ("--rollout-drafts --rollout-sampling-noise uniform", ("ngram", "uniform")),
    ],
)
def test_one_flag_turns_off_drafts(checkpoints, given, expected):
    engine = make_spec(started(checkpoints["qwen3"], *given.split(), sglang="")).engine
    assert (engine.speculative_algorithm, engine.sampling_noise) == expected


def test_unsupported_server_options_are_rejected_together(checkpoints):
    sglang = "--quantization fp8 --dp-size 2 --context-length 9999 --cuda-graph-max-bs 8"
    sglang += " --mem-fraction-static 80 --chat-template chatml"
    with pytest.raises(ConfigError) as refused:
        started(checkpoints["qwen3"], sglang=sglang)
    problems = str(refused.value)
    assert all(word in problems for word in ("--quantization: ", "--dp-size 2: ", "--context-length 9999"))
    assert "--mem-fraction-static 80: " in problems and "--chat-template chatml: " in problems
    assert "cuda-graph-max-bs" not in problems
    with pytest.raises(ValueError, match="starts no sglang.launch_server but vllm serve"):
        replace_sglang(lambda: "vllm serve", ["python"])


@pytest.mark.parametrize("framework", [SLIME, MILES])
def test_only_the_users_ignored_flags_get_a_warning_and_only_once(framework, checkpoints, monkeypatch, caplog):
    monkeypatch.setattr(sys, "argv", ["train.py", "--sglang-page-size", "64", "--sglang-enable-torch-symm-mem"])
    args = host_args(checkpoints["qwen3"], sglang_page_size=64, sglang_enable_torch_symm_mem=True)
    Settings(args).derived_sglang_options = {"cuda_graph_backend_prefill": "disabled", "lora_backend": "triton"}
    assert problems_in(framework, args) == []
    derived = "--nccl-port 2 --skip-server-warmup --enable-metrics --cuda-graph-backend-prefill disabled"
    started(checkpoints["qwen3"], sglang=f"--page-size 64 --enable-torch-symm-mem {derived}")
    assert [message.split()[0] for message in caplog.messages] == ["page-size", "enable-torch-symm-mem"]


def test_sglang_tuning_flags_are_accepted(checkpoints, caplog):
    """A cell gets the engine's number of GPUs, in a layout that the model allows."""
    tuned = "--enable-dp-attention --dp-size 8 --enable-dp-lm-head --speculative-algorithm EAGLE --kv-cache-dtype auto"
    args = started(checkpoints["qwen3"], sglang=f"--tp-size 8 {tuned}")
    assert (args.tp_size, args.pp_size) == (4, 2) and "TP 8 x PP 1 does not divide this model" in caplog.text
    with pytest.raises(ConfigError, match="16 GPUs per server do not divide this model; 8 would"):
        started(checkpoints["qwen3"], sglang="--tp-size 16")


@pytest.mark.parametrize(("usable", "said"), [(True, "GPU 2 is not among the 2"), (False, "cannot use the 2 GPUs")])
def test_unavailable_gpus_are_rejected(usable, said, checkpoints, monkeypatch):
    monkeypatch.setattr("torch.cuda.device_count", lambda: 2)
    monkeypatch.setattr("torch.cuda.is_available", lambda: usable)
    with pytest.raises(ConfigError, match=said):
        run_cell(started(checkpoints["qwen3"], sglang="--base-gpu-id 1 --tp-size 2"))


def test_a_server_decodes_as_many_samples_as_fit(checkpoints):
    assert make_spec(started(checkpoints["qwen3"], sglang="--tp 2 --max-running-requests 7")).engine.max_requests == 6
    model = read_architecture(checkpoints["qwen3_5_text"])
    size = f"{40 * model.delta.state_gb(range(model.num_layers), 1)}"
    args = started(checkpoints["qwen3_5_text"], "--rollout-kv-cache-gb", size, sglang="")
    assert make_spec(args).engine.max_requests == 16


def test_the_launcher_refuses_a_variable_that_its_servers_would_refuse(checkpoints, monkeypatch):
    monkeypatch.setenv("SGLANG_MAX_THINK_TOKENS", "100")
    (problem,) = problems_in(SLIME, host_args(checkpoints["qwen3"]))
    assert problem.startswith("SGLANG_MAX_THINK_TOKENS")


def test_the_rollout_layout_flags_divide_the_gpus_of_an_engine(checkpoints):
    args = started(checkpoints["qwen3"], "--rollout-pipeline-model-parallel-size", "2", sglang="--tp 2")
    assert (args.tp_size, args.pp_size) == (1, 2)
    (problem,) = problems_in(MILES, host_args(checkpoints["qwen3"], "--rollout-tensor-model-parallel-size", "4"))
    assert "TP 4 x PP 1" in problem


def test_unsupported_rollout_options_are_rejected_together(checkpoints, monkeypatch):
    wrong = dict(sglang_dp_size=2, use_distributed_post=True, multi_lora=True, update_weight_transfer_mode="p2p")
    wrong |= dict(multimodal_keys={"image": "images"}, rollout_http_token="secret")
    found = problems_in(MILES, host_args(checkpoints["qwen3"], **wrong))
    assert [line.split()[0].strip(":") for line in found] == [
        "--use-distributed-post", "--sglang-dp-size", "--update-weight-transfer-mode", "--multi-lora", "--multimodal-keys",
    ]  # fmt: skip
    assert problems_in(MILES, host_args(checkpoints["qwen3"])) == []
    wrong = dict(update_weight_mode="delta", rollout_top_p=0.9, update_weight_local_checkpoint_dir="/nvme")
    wrong |= dict(use_score_centering=True, update_weight_transport="p2p")
    found = problems_in(SLIME, host_args(checkpoints["qwen3"], **wrong))
    assert [line.split()[0].strip(":") for line in found] == [
        "--update-weight-mode", "--update-weight-local-checkpoint-dir", "--update-weight-transport",
    ]  # fmt: skip
    assert problems_in(SLIME, host_args(checkpoints["qwen3"])) == []


def test_indexer_replay_needs_a_model_with_sparse_attention(checkpoints, monkeypatch):
    assert problems_in(MILES, host_args(checkpoints["glm_moe_dsa"], use_rollout_indexer_replay=True)) == []
    (problem,) = problems_in(MILES, host_args(checkpoints["deepseek_v3"], use_rollout_indexer_replay=True))
    assert problem.startswith("--use-rollout-indexer-replay") and "has no sparse attention" in problem


def test_unsupported_sglang_settings_are_rejected_if_given_explicitly(checkpoints, monkeypatch, caplog):
    """Only the command line counts, because the frameworks add their own values to the parsed options."""
    argv = "train.py --sglang-quantization fp8 --sglang-cuda-graph-max-bs=8 --sglang-mem-fraction-static 0.7"
    monkeypatch.setattr(
        sys, "argv", [*argv.split(), "--sglang-kv_cache_dtype", "fp8", "--sglang-router-policy", "random"]
    )
    found = problems_in(MILES, host_args(checkpoints["qwen3"], sglang_quantization="fp8", sglang_kv_cache_dtype="fp8"))
    assert [line.split(":")[0] for line in found] == ["--sglang-quantization", "--sglang-kv-cache-dtype fp8"]
    assert "cuda-graph-max-bs has no effect" in caplog.text


def problems_in_cells(**others) -> list[str]:
    layout = dict(actor_num_nodes=2, actor_num_gpus_per_node=8, critic_num_nodes=2, critic_num_gpus_per_node=8)
    return trainer_cell_problems(Namespace(**{"num_trainer_cells": 4, "load": None, "save": None, **layout, **others}))


@pytest.mark.parametrize(
    ("wrong", "message"),
    [
        (dict(num_trainer_cells=0), "--num-trainer-cells must be >= 1, got 0"),
        (dict(num_trainer_cells=3), "--num-trainer-cells 3: 16 GPUs of the actor .* do not make 3 cells"),
        (dict(tensor_model_parallel_size=8), "do not make 4 cells of a multiple of 8 GPUs"),
        (dict(use_critic=True, critic_num_nodes=1, critic_num_gpus_per_node=2), "2 GPUs of the critic .* 4 cells"),
        (dict(colocate=True, rollout_num_gpus_per_engine=8), "server's size = 8.* --rollout-num-gpus-per-engine 4,"),
        (dict(num_trainer_cells=1, tensor_model_parallel_size=32), "^the parallel sizes do not fit: 16 GPUs .* of 32"),
        (dict(num_trainer_cells=1, colocate=True, rollout_num_gpus_per_engine=32), "the 16 GPUs of the trainer$"),
        (dict(release_train=True), "--release-train: trainer cells keep their processes"),
        (dict(update_weight_mode="delta"), "--update-weight-mode delta: .* use full"),
        (dict(rollout_data_transport="nixl"), "--rollout-data-transport nixl: .* use object-store"),
        (dict(rollout_data_transport="straw"), "--rollout-data-transport straw: .* use object-store"),
        (dict(update_weight_transport="p2p"), "--update-weight-transport p2p: .* use nccl"),
        (dict(moe_router_load_balancing_type=["quantile_balancing"]), "quantile_balancing: .* use aux_loss"),
        (dict(overlap_param_gather=True), "--overlap-param-gather: .* leave it out"),
        (dict(fp8="e4m3", fp8_recipe="delayed"), "--fp8-recipe delayed: .* use blockwise, tensorwise or one cell"),
        (dict(moe_router_load_balancing_type="global_aux_loss"), "global_aux_loss: .* use aux_loss"),
    ],
)
def test_options_unsupported_in_trainer_cells_are_rejected_by_name(wrong, message):
    (found,) = problems_in_cells(**wrong)
    assert re.search(message, found), found


def test_options_supported_in_trainer_cells_are_accepted():
    fine = dict(tensor_model_parallel_size=2, use_critic=True, colocate=True, rollout_num_gpus_per_engine=4)
    fine |= dict(use_opd=True, opd_type="megatron", release_train=False, update_weight_mode="full")
    assert problems_in_cells(**fine) == []
    assert problems_in_cells(fp8_recipe="delayed") == problems_in_cells(fp8="e4m3", fp8_recipe="blockwise") == []
    assert problems_in_cells(num_trainer_cells=1, fp8="e4m3", fp8_recipe="delayed") == []


@pytest.fixture
def fake_host(monkeypatch):
    """Provide a framework that, like slime, ignores unknown options and keeps its engines in an actor."""
    module = types.ModuleType("fake_host")

    def parse_args(add_custom_arguments=None):
        parser = argparse.ArgumentParser()
        if add_custom_arguments is not None:
            add_custom_arguments(parser)
        parser.add_argument("--lr", type=float)
        return parser.parse_known_args()[0]

    class Manager:
        def __init__(self, args):
            self.backend = args.rollout_backend

    module.parse_args = parse_args
    module.Manager = types.SimpleNamespace(__ray_actor_class__=Manager)
    monkeypatch.setitem(sys.modules, "fake_host", module)
    return module


def make_host(**changes):
    manager = Target("fake_host", "Manager")
    options = dict(
        package="fake", release="fake v1", targets=table(parse_args=Target("fake_host", "parse_args")), refusals={},
        rollout_problems=lambda args: [], parsers=lambda: [], submit=lambda options: None,
        starts_servers=lambda args: not getattr(args, "debug_train_only", False),
        use_servers=lambda args: derive_actor(manager, lambda manager: type("Ours", (manager,), {})),
    )  # fmt: skip
    return faked(SLIME, **options | changes)


def test_launcher_replaces_the_manager_only_for_our_backend(fake_host, monkeypatch):
    upstream = fake_host.Manager
    install(make_host())
    monkeypatch.setattr(sys, "argv", ["train.py", "--rollout-backend", "sglang", "--lr", "1"])
    assert fake_host.parse_args().rollout_backend == "sglang" and fake_host.Manager is upstream
    monkeypatch.setattr(sys, "argv", ["train.py", "--rollout-backend=megatron", "--lr", "1"])
    args = fake_host.parse_args(lambda parser: parser.add_argument("--own", default=3) and parser)
    assert (args.rollout_backend, args.own) == ("megatron", 3)
    assert upstream.__ray_actor_class__ in fake_host.Manager.__ray_actor_class__.__mro__


@pytest.mark.parametrize(("options", "lines"), [([], 1), (["--no-rollout-drafts"], 0)])
def test_one_line_says_that_speculative_decoding_is_on(options, lines, fake_host, checkpoints, monkeypatch, capsys):
    install(make_host())
    monkeypatch.setattr(sys, "argv", ["train.py", "--rollout-backend", "megatron", *options])
    checkpoint = str(checkpoints["qwen3"])
    fake_host.parse_args(lambda parser: parser.set_defaults(hf_checkpoint=checkpoint) or parser)
    assert capsys.readouterr().err.count("Speculative decoding with n-gram drafts is on") == lines


def test_a_directory_as_rollout_python_is_rejected_before_anything_starts(fake_host, monkeypatch, tmp_path):
    install(make_host(use_servers=lambda args: pytest.fail("the servers are prepared")))
    monkeypatch.setattr(sys, "argv", ["train.py", "--rollout-backend", "megatron", "--rollout-python", f"{tmp_path}/"])
    with pytest.raises(ConfigError, match=f"is a directory; give its interpreter, {tmp_path}/bin/python"):
        fake_host.parse_args()


def test_parse_args_may_return_more_than_the_options(fake_host, monkeypatch):
    """slime 0.4.0 also returns a restore plan from `parse_args`."""
    parse, upstream = fake_host.parse_args, fake_host.Manager
    fake_host.parse_args = lambda add, *, return_restore_plan: (parse(add), "plan")
    install(make_host())
    monkeypatch.setattr(sys, "argv", ["train.py", "--rollout-backend", "megatron"])
    args, plan = fake_host.parse_args(return_restore_plan=True)
    assert (args.rollout_backend, plan) == ("megatron", "plan") and fake_host.Manager is not upstream


def derived_in_slime(monkeypatch, **given):
    """Return the function with which each of slime's actor classes is derived for our servers, by the class's name."""
    derived = {}
    monkeypatch.setattr(serving_cluster, "derive_actor", lambda target, derive: derived.update({target.name: derive}))
    plain = dict(rollout_external=False, num_trainer_cells=None, deterministic=False, flush_cache_interval=1)
    plain |= dict(use_fault_tolerance=False)
    SLIME.use_servers(args := Namespace(**plain | given))
    return derived, args


@pytest.mark.parametrize("given", [dict(rollout_external=True), dict(num_trainer_cells=1)])
def test_slimes_engines_are_checked_in_the_manager_that_owns_them(given, monkeypatch):
    derived, args = derived_in_slime(monkeypatch, **given, deterministic=True, sglang_ep_size=8)
    assert derived == {"RolloutManager": serving_cluster.with_megatron_servers}
    assert args.sglang_enable_deterministic_inference and args.sglang_ep_size == 1


def test_the_serving_cluster_starts_our_servers_while_the_manager_retries_streams(monkeypatch):
    (derived, _), calls = derived_in_slime(monkeypatch), []
    assert "WithMegatronServers" in [
        base.__name__ for base in derived["ServingCluster"](type("Cluster", (), {})).__mro__
    ]
    monkeypatch.setattr(serving_cluster, "retry_streams", lambda: calls.append("retries"))
    manager = derived["RolloutManager"](
        type("Manager", (), {"__init__": lambda *_: calls.append("loads the function")})
    )
    manager(Namespace())
    assert calls == ["retries", "loads the function"]


def test_incompatible_framework_is_reported(fake_host, monkeypatch):
    del fake_host.Manager
    install(make_host())
    monkeypatch.setattr(sys, "argv", ["train.py", "--rollout-backend", "megatron"])
    with pytest.raises(ConfigError, match="this fake differs from fake v1: .*fake_host.Manager does not exist"):
        fake_host.parse_args()


def test_another_packages_import_error_is_not_blamed_on_the_framework(fake_host, monkeypatch):
    def parse_args(*_, **__):
        raise ImportError("cannot import name 'Context' from 'sglang' (/envs/fake/sglang.py)", name="sglang")

    monkeypatch.setattr(fake_host, "parse_args", parse_args)
    install(make_host())
    monkeypatch.setattr(sys, "argv", ["train.py", "--rollout-backend", "megatron"])
    with pytest.raises(ImportError, match="from 'sglang'"):
        fake_host.parse_args()


def test_an_untested_framework_commit_gets_a_warning(fake_host, tmp_path, monkeypatch, caplog):
    git = ["git", "-C", str(tmp_path), "-c", "user.name=a", "-c", "user.email=a@b", "-c", "commit.gpgsign=false"]
    for words in ("init", "commit --allow-empty -m first", "rev-parse HEAD"):
        commit = subprocess.check_output([*git, *words.split()], text=True).strip()
    (tmp_path / "fake_host").mkdir()
    fake_host.__path__ = [str(tmp_path / "fake_host")]
    monkeypatch.setattr(sys, "argv", ["train.py"])
    parse = fake_host.parse_args
    for tested in (commit, "other"):
        fake_host.parse_args = parse
        install(make_host(package="fake_host", tested_commits=(tested,)))
        fake_host.parse_args()
    assert caplog.messages == [f"This is fake_host at {commit[:12]}, and the nearest tested release is fake v1."]


@pytest.mark.parametrize(("source", "words"), [("'ray job submit'", []), ("", ["--"])])
def test_a_script_that_would_start_sglang_by_itself_is_rejected(source, words, tmp_path, monkeypatch):
    (script := tmp_path / "run.py").write_text(source)
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setattr(sys, "argv", [])
    with pytest.raises(
        SystemExit, match="run.py does not call execute_train; .* -m trainer_hooks.fake and our options"
    ):
        launch(make_host(), [str(script), *words, "--rollout-backend", "megatron"])


def test_launcher_makes_trainer_cells_only_if_asked_to(fake_host, monkeypatch, capsys):
    upstream = fake_host.Manager
    install(make_host(use_trainer_cells=lambda args: setattr(fake_host, "trains_in_cells", True)))
    monkeypatch.setattr(sys, "argv", ["train.py"])
    fake_host.parse_args()
    assert fake_host.Manager is upstream and not hasattr(fake_host, "trains_in_cells")
    monkeypatch.setattr(sys, "argv", ["train.py", "--num-trainer-cells", "2"])
    monkeypatch.setattr(host_launch, "trainer_cell_problems", lambda args: [])
    assert fake_host.parse_args().output_dir.startswith("runs/fake-")
    assert fake_host.trains_in_cells and fake_host.Manager is upstream
    assert len(re.findall(r"(?m)megatron-rollout view /\S+/runs/fake-\S+$", capsys.readouterr().err)) == 1


def test_launcher_rejects_unknown_and_unsupported_options(fake_host, monkeypatch):
    install(make_host(rollout_problems=lambda args: ["--lr: too low", "--x: too high"]))
    monkeypatch.setattr(sys, "argv", ["train.py", "--rollout-backend", "megatron", "--rollout-kv-cach-gb", "3"])
    with pytest.raises(ConfigError, match="fake does not know --rollout-kv-cach-gb and would ignore it"):
        fake_host.parse_args()
    monkeypatch.setattr(sys, "argv", ["train.py", "--rollout-backend", "megatron"])
    with pytest.raises(ConfigError, match="--lr: too low.*--x: too high"):
        fake_host.parse_args()
    # This mode starts no engines.
    fake_host.parse_args(lambda parser: parser.set_defaults(debug_train_only=True) or parser)


def test_launcher_runs_the_frameworks_script(fake_host, tmp_path, monkeypatch, capsys):
    script = tmp_path / "train.py"
    script.write_text("from fake_host import parse_args\nprint(__name__, parse_args().rollout_backend)\n")
    monkeypatch.setattr(sys, "path", [*sys.path])
    launch(make_host(), [str(script), "--rollout-backend", "megatron"])
    assert capsys.readouterr().out == "__main__ megatron\n"
    starter = tmp_path / "run.py"
    starter.write_text("import sys\nprint(sys.argv[1:], 'U.execute_train(')\n")
    added = []
    monkeypatch.setattr("trainer_hooks.frameworks.launcher.preview.live_runs", dict)  # Those of other tests.
    launch(make_host(submit=added.append), [str(starter), "train", "--", "--rollout-backend", "megatron", "--x", "a b"])
    assert (capsys.readouterr().out, added) == (
        "['train'] U.execute_train(\n",
        ["--rollout-backend megatron --x 'a b'"],
    )
    for wrong, message in (([], "usage: python -m trainer_hooks.fake"), (["nowhere.py"], "nowhere.py: no such file")):
        with pytest.raises(SystemExit, match=message):
            launch(make_host(), wrong)


@pytest.mark.parametrize("framework", [SLIME, MILES])
def test_multimodal_keys_are_accepted_for_images_only(tmp_path, framework):
    from transformers import AutoConfig

    AutoConfig.for_model("qwen3_vl").save_pretrained(tmp_path)
    assert problems_in(framework, host_args(tmp_path, multimodal_keys={"image": "images"})) == []
    found = problems_in(framework, host_args(tmp_path, multimodal_keys={"video": "clips"}))
    assert found == ["--multimodal-keys: video is not supported, only image"]
    partial = dict(partial_rollout=True, rollout_function_path="slime.rollout.sglang_rollout.generate_rollout")
    for generate, rejected in ((None, True), ("own.generate", False)):
        args = host_args(tmp_path, multimodal_keys={"image": "i"}, custom_generate_function_path=generate, **partial)
        assert any("--partial-rollout" in line for line in problems_in(framework, args)) == (
            rejected and framework is SLIME
        )


@pytest.mark.parametrize(("cells", "rejected"), [("1", False), ("2", True)])
def test_several_cells_cannot_stream_their_optimizer_state_to_disk(cells, rejected):
    use_adapter(MILES)
    gpus = dict(actor_num_nodes=1, actor_num_gpus_per_node=2)
    args = host_args("", "--num-trainer-cells", cells, stream_optimizer_state_to_disk=True, **gpus)
    Settings(args).has_native_trainer = cells == "1"
    named = [problem.partition(":")[0] for problem in trainer_cell_problems(args)]
    assert named == ["--stream-optimizer-state-to-disk"] * rejected


def test_slime_refuses_a_resume_without_its_dataset_position(tmp_path, monkeypatch):
    """That release has dropped the option by which the shared code knows that a position is saved."""
    prepare_resume = resume.prepare_resume

    def prepare_as_in_0_4(args):
        del args.rollout_global_dataset
        use_adapter(faked(EITHER, absent_option=lambda args, name: SLIME.absent_options.get(name)))
        return prepare_resume(args)

    monkeypatch.setattr(resume, "prepare_resume", prepare_as_in_0_4)
    script = Script(tmp_path)
    script.run_in_cells(4)
    shutil.rmtree(tmp_path / "save/rollout")
    with pytest.raises(ConfigError, match="position"):
        script.run_in_cells(2)


@pytest.mark.parametrize(("interval", "versions", "warns"), [(1, 0, False), (4, 0, True), (0, 0, True), (4, 3, False)])
def test_a_flush_interval_that_our_servers_would_ignore_gets_a_warning(interval, versions, warns, monkeypatch, caplog):
    given = dict(flush_cache_interval=interval, rollout_prefix_cache_versions=versions)
    derived_in_slime(monkeypatch, **given)
    assert ("--rollout-prefix-cache-versions" in caplog.text) == warns
