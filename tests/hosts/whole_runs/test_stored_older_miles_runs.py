"""What earlier releases have stored with Miles v0.1.0 continues in today's Miles, and so do partial rollouts."""

import asyncio
import functools
import pickle
import shutil
import tarfile
from itertools import chain
from pathlib import Path

import fake_rollouts
import httpx
import pytest
import torch
from experiment import Experiment, weights
from framework_modules import framework_module
from framework_runs import LIMIT_S, forks
from installed_framework import start
from miles_configs import configuration
from safetensors.torch import load_file
from scripts import alone
from stored_framework_runs import STOPPED_RUN, STORED
from torch.distributed import checkpoint

from tests.chaos.testbed.job import ANSWERS, PROMPTS, make_job, options
from tests.chaos.testbed.nodes import local_nodes
from tests.chaos.testbed.train_host import live_options
from trainer_hooks.export.framework import export_model
from trainer_hooks.frameworks.checkpoints.directories import path_of, position_file

pytestmark = [pytest.mark.only("miles"), pytest.mark.timeout(2 * LIMIT_S)]
STATE = ("param", "exp_avg", "exp_avg_sq")
FILTER = "--over-sampling-batch-size 6 --dynamic-sampling-filter-path fake_rollouts.keeps_some"
LEGACY_FUNCTION = "--rollout-function-path miles.rollout.sglang_rollout.generate_rollout"
#: The options with which each stored mode goes on. Miles v0.2.1 does not run ahead by our option.
MODES = {"ahead": "", "filtered": FILTER, "partial": fake_rollouts.PARTIAL}
RELEASES = ("5eb94af", "24cfd57", "373a6b7", "1898d3d", "348bd976")


def unpack(name, directory):
    with tarfile.open(STORED / f"{name}.tar.xz") as tar:
        tar.extractall(directory, filter="data")
    return directory


def contents(directory):
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def save_first_state(args, rollout_id, step_id, model, optimizer, scheduler):
    """Save the weights by name, and the optimizer's state by its place in the buffer, before the launch's first step."""
    if (file := Path(args.prompt_data).with_name("loaded.pt")).exists():
        return
    (distributed,) = optimizer.chained_optimizers
    (buffer,) = distributed.buffers
    places = buffer.param_index_map.items()
    states = {place[:2]: distributed._get_main_param_and_optimizer_states(each) for each, place in places}
    trained = [(name, each) for name, each in model[0].named_parameters() if each.requires_grad]
    by_name = {name.rpartition("module.")[2]: each.detach() for name, each in trained}
    torch.save((by_name, states), file)


def stored_optimizer(directory, rollout):
    reader = checkpoint.FileSystemReader(path_of(directory, rollout))
    entries = reader.read_metadata().state_dict_metadata.items()
    tensors = {name: torch.empty(entry.size) for name, entry in entries if name.endswith(STATE) and "gbuf" in name}
    checkpoint.load(tensors, storage_reader=reader)
    return {name.rpartition(".")[2]: tensor for name, tensor in tensors.items()}


@pytest.mark.slow
def test_a_run_resumes_with_its_weights_its_moments_and_its_next_prompts(tmp_path, monkeypatch):
    """The rollout function asserts the dataset position. The second launch has no event log, and only reads the run."""
    unpack("51cce94c-miles-run", tmp_path / "stored")
    saves = shutil.copytree(tmp_path / "stored/run/checkpoints", tmp_path / "untouched")
    before = contents(saves)
    for name, value in forks().variables.items():
        monkeypatch.setenv(name, value)
    job = make_job(tmp_path / "job", rollouts=6)
    with local_nodes(gpus=1) as nodes:
        run = Experiment(job, tmp_path / "stored", nodes.environment, STOPPED_RUN)
        run.launch(f"--custom-megatron-before-train-step-hook-path {__name__}.save_first_state")
        run.check_nothing_is_lost(5)
        with run.launched("", diff=f"--load {saves} --save {tmp_path}/other --save-interval 100"):
            pass
    assert contents(saves) == before
    position = torch.load(position_file(tmp_path / "other", 5), weights_only=False)
    assert position["sample_index"] == 6 * PROMPTS * ANSWERS
    torch.testing.assert_close(weights(tmp_path / "other", 5), weights(run.saves, 5), atol=0, rtol=0)

    loaded_weights, loaded_state = torch.load(run.folder / "loaded.pt")
    for name, stored in weights(saves, 2).items():
        layers = [name.replace("layers.", f"layers.{number}.") for number in range(len(stored))]
        assert torch.equal(
            torch.stack([loaded_weights[layer] for layer in layers]) if "layers" in name else loaded_weights[name],
            stored,
        )
    stored_state = stored_optimizer(saves, 2)
    assert len(loaded_state) == len(loaded_weights) and all(state["exp_avg"].any() for state in loaded_state.values())
    for (begin, end), state in loaded_state.items():
        assert all(torch.equal(state[name].flatten(), stored_state[name][begin:end]) for name in STATE)


@pytest.fixture
def refusal(dense):
    """Return a function that gives the error with which the launcher ends a dry run, which is "" if it accepts it."""
    for name in ("utils.arguments", "backends.megatron_utils.actor", "ray.placement_group"):
        framework_module(name)  # The forked processes share the import.

    def refusal(line):
        more = f"{line} --num-rollout 6 --lr-decay-style cosine --dry-run"
        error = alone(start, options(dense, *live_options(dense), *more.split(), generates=True)).error
        return "" if error.endswith("SystemExit: 0\n") else error

    return refusal


def test_a_branch_finds_the_position_and_a_dry_run_writes_nothing(refusal, tmp_path):
    before = contents(unpack("51cce94c-miles-run", tmp_path))
    assert refusal(f"--run-dir {tmp_path}/branch --from {tmp_path}/run:2") == "" and contents(tmp_path) == before
    position = tmp_path / "run/checkpoints/rollout/global_dataset_state_dict_2.pt"
    position.write_bytes(before[position][:-30])
    assert f"{position} is cut short" in refusal(f"--run-dir {tmp_path}/run")


def test_a_custom_data_source_is_refused_rather_than_made_to_skip_open_groups(refusal, tmp_path):
    saves = unpack("51cce94c-miles-run", tmp_path) / "run/checkpoints"
    (saves / "rollout/open_samples_2.pickle").write_bytes(pickle.dumps({}))
    error = refusal(f"--load {saves} --data-source-path miles.rollout.data_source.DataSource")
    assert "cannot take back the drawn and untrained prompts" in error


def test_a_checkpoint_is_exported(dense, tmp_path):
    saves = unpack("51cce94c-miles-run", tmp_path) / "run/checkpoints"
    export_model(path_of(saves, 2), str(dense / "hf"), tmp_path)
    exported = load_file(*tmp_path.glob("*.safetensors"))
    stored = weights(saves, 2)["decoder.layers.mlp.linear_fc2.weight"][1]
    assert torch.equal(exported["model.layers.1.mlp.down_proj.weight"], stored.to(exported["lm_head.weight"].dtype))


@functools.cache
def parsed(job, save, more):
    """Return the configuration that the launcher gives to Miles' script, for the dataset of `write_open_samples.py`."""
    given = f"""--prompt-data {fake_rollouts.write_prompts(job / "letters.jsonl")} --custom-rm-path fake_rollouts.reward
        --num-rollout 50 --rollout-shuffle --rollout-stop </é> --rollout-skip-special-tokens --save {save}
        --save-interval 1 --sglang-enable-deterministic-inference {more}"""
    return configuration(job, given).model_copy(update={"sglang_router_ip": "127.0.0.1", "sglang_router_port": 3})


@pytest.fixture
def resume(dense, tmp_path_factory, monkeypatch):
    """Return a function that gives a new executor the position of a rollout. Its servers are fakes."""
    from trainer_hooks.frameworks.miles.executor import RolloutExecutorWithPositions

    miles = framework_module("ray.rollout.rollout_executor")
    for module in map(
        framework_module, ("rollout.sglang_rollout", "rollout.inference_rollout.inference_rollout_common")
    ):
        monkeypatch.setattr(module, "load_tokenizer", lambda *_, **__: fake_rollouts.Bytes())
    generation = framework_module("rollout.sglang_rollout")
    monkeypatch.setattr(httpx.AsyncHTTPTransport, "handle_async_request", fake_rollouts.Servers().answer)
    monkeypatch.setattr(
        framework_module("utils.http_utils"), "_rollout_client", lambda: httpx.AsyncClient(trust_env=False)
    )
    save = tmp_path_factory.getbasetemp() / "with_open_samples"  # The launcher looks for such files.
    (save / "rollout").mkdir(parents=True, exist_ok=True)
    (save / "rollout/open_samples_0.pickle").touch()

    def resume(directory, rollout, more):
        monkeypatch.setattr(type(generation.GenerateState), "_instances", {})
        executor = object.__new__(RolloutExecutorWithPositions)
        args = framework_module("utils.args.runtime").RolloutConfig.slice_from(parsed(dense, save, more))
        executor.args = args.model_copy(update={"save": str(directory)})
        source_options = miles.compute_custom_function_config(args, args.data_source_path)
        executor.data_source = miles.load_function(args.data_source_path)(source_options)
        executor.data_source.args.save = str(directory)
        inputs = miles.RolloutFnConstructorInput(
            args=miles._compute_rollout_function_config(args, args.rollout_function_path),
            data_source=executor.data_source,
        )
        executor.generate_rollout = miles.load_rollout_function(inputs, args.rollout_function_path)
        executor.eval_generate_rollout, executor.use_legacy_rollout_v1 = None, False
        executor._output_snapshotter = miles._RolloutExecutorOutputSnapshotter(args=args)
        asyncio.run(executor.load(rollout, load=str(directory)))
        return executor

    return resume


def open_groups(directory):
    """Return the rollout of the stored open groups, those groups in their order, and the next group's index."""
    (path,) = directory.glob("rollout/open_samples_*.pickle")
    state = pickle.loads(path.read_bytes())
    if state["format"] == 1:
        waiting, rollouts = state["groups"], state["rollouts"]
    else:
        waiting, rollouts, _ = pickle.loads(state["samples"][0], buffers=state["samples"][1])
    by_index = {group[0].group_index: group for group in chain(waiting.values(), *rollouts["groups"])}
    rollout = int(path.stem.rpartition("_")[2])
    position = torch.load(path.with_name(f"global_dataset_state_dict_{rollout}.pt"), weights_only=False)
    return rollout, [by_index[index] for index in sorted(by_index)], position["sample_group_index"]


def described(groups):
    return sorted([(sample.index, sample.prompt) for sample in group] for group in groups)


@pytest.mark.parametrize(
    ("release", "mode", "more"),
    [
        *((release, mode, f"{more} {LEGACY_FUNCTION}") for release in RELEASES for mode, more in MODES.items()),
        ("24cfd57", "set_aside", f"{FILTER} {LEGACY_FUNCTION}"),
        ("348bd976", "filtered", "--fully-async"),
    ],
    ids=lambda value: value.partition(" ")[0],
)
def test_no_open_group_is_skipped_even_after_a_second_resume(resume, tmp_path, release, mode, more):
    directory = unpack(f"{release}-miles", tmp_path) / mode
    before = contents(directory)
    rollout, groups, end = open_groups(directory)
    executor = resume(directory, rollout, more)
    assert contents(directory) == before
    asyncio.run(executor.save_position(rollout + 1))
    for source in (executor.data_source, resume(directory, rollout + 1, more).data_source):
        *drawn, following = source.get_samples(len(groups) + 1)
        assert groups and described(drawn) == described(groups) and following[0].group_index == end
        kept_tokens = sorted(sample.tokens for sample in chain(*groups) if mode == "partial" and sample.tokens)
        assert sorted(sample.tokens for sample in chain(*drawn) if sample.tokens) == kept_tokens


def test_miles_continues_the_stored_partial_responses(resume, tmp_path):
    directory = unpack("348bd976-miles", tmp_path) / "partial"
    rollout, groups, _ = open_groups(directory)
    stored = {sample.index: sample for sample in chain(*groups) if sample.response_length}
    executor = resume(directory, rollout, f"{fake_rollouts.PARTIAL} {LEGACY_FUNCTION}")
    output = framework_module("rollout.sglang_rollout").generate_rollout(
        executor.generate_rollout.args, rollout + 1, executor.data_source
    )
    continued = [sample for sample in chain(*output.samples, *executor.data_source.buffer) if sample.index in stored]
    assert continued
    for sample in continued:
        sample.validate()
        assert (
            sample.rollout_log_probs[: stored[sample.index].response_length] == stored[sample.index].rollout_log_probs
        )
        assert sample.to_dict()["tokens"] and sample.spec_info.spec_accept_rate == 0
