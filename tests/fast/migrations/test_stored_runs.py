"""Runs that earlier releases wrote (see write_stored_runs.py) load, resume, audit and display in a new location."""

import json
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path

import httpx
import pytest
import torch

from trainer_hooks import audit
from trainer_hooks.cells.ranks.snapshot import read_state
from trainer_hooks.events import log
from trainer_hooks.migrations.built_in import migrate_data_position
from trainer_hooks.trainer import checkpoint_files
from trainer_hooks.trainer.options import parse_args
from trainer_hooks.trainer.setup import prepare
from trainer_hooks.trainer.spill import Spill
from trainer_hooks.trainer.tiny_checkpoint import make_checkpoint

ARCHIVES = Path(__file__).with_name("stored_runs")
RELEASES = ["b584427", "e1b3eb7", "a5018e4", "31bfec3", "5eb94af", "24cfd57", "373a6b7", "1898d3d", "348bd976"]
RELEASES += ["f3ffb8ed"]


@pytest.fixture(params=RELEASES)
def release(request, tmp_path, monkeypatch):
    """Unpack the runs of a release into the working directory."""
    with tarfile.open(ARCHIVES / f"{request.param}.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("PYTHONDONTWRITEBYTECODE", "1")
    return request.param


def resume_options(run):
    argv = json.loads(Path(run, "argv.json").read_text())
    if "--inject-fault" in argv:
        del argv[argv.index("--inject-fault") : argv.index("--inject-fault") + 2]
    return [*argv, "--load", f"{run}/checkpoints"]


def files():
    return {path: path.is_file() and path.read_bytes() for path in Path().rglob("*")}


def rank_states(checkpoint):
    digests = checkpoint_files.read_state(checkpoint)["files"]
    return {role: read_state(checkpoint / role / name, d) for role in digests for name, d in digests[role].items()}


def tensors(tree, path=()):
    if isinstance(tree, dict | list | tuple):
        items = tree.items() if isinstance(tree, dict) else enumerate(tree)
        return {name: tensor for key, value in items for name, tensor in tensors(value, (*path, key)).items()}
    return {path: tree} if torch.is_tensor(tree) and tree.is_floating_point() else {}


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("release", "run"),
    [
        pytest.param("b584427", "grpo", marks=pytest.mark.e2e),
        *(pytest.param(release, "ppo", marks=pytest.mark.slow) for release in RELEASES),
        *(pytest.param(release, "grpo", marks=pytest.mark.slow) for release in RELEASES[1:]),
        pytest.param("5eb94af", "ahead", marks=pytest.mark.e2e),
        *(pytest.param(release, "ahead", marks=pytest.mark.slow) for release in RELEASES[5:]),
    ],
    indirect=["release"],
)
def test_resuming_reproduces_the_next_checkpoint_that_the_release_wrote(release, run):
    options = [*resume_options(run), "--num-trainer-cells", "1", "--colocate", "--heartbeat-misses", "60"]
    spill, last = Spill(Path(run, "spill"), parse_args(options)), Path(run, "checkpoints/rollout-0000003")
    expected, prompts = tensors(rank_states(last)), [(sample.index, sample.prompt) for sample in spill.read(4)]
    start = tensors(rank_states(last.with_name("rollout-0000001")))
    assert max((expected[key] - start[key]).abs().max() for key in expected if "model" in key) > 5e-3
    assert any("exp_avg_sq" in key for key in expected)
    shutil.rmtree(last)
    Path(run, "spill/rollout-0000004.jsonl").unlink()
    old_log = Path(run, "events.jsonl").read_bytes()

    subprocess.run([sys.executable, "-m", "trainer_hooks.trainer", *options], check=True, timeout=800)

    torch.testing.assert_close(tensors(rank_states(last)), expected, atol=2e-5, rtol=1e-4)
    assert [(sample.index, sample.prompt) for sample in spill.read(4)] == prompts
    assert Path(run, "events.jsonl").read_bytes().startswith(old_log)
    events = log.read_events(f"{run}/events.jsonl")
    assert [event["lost_rollouts"] for event in events if event.kind == "restored"] == [[4]]
    report = audit.audit(events)
    assert report.problems == [] and report.counts["run_finished"] == 2


@pytest.mark.parametrize("run", ["grpo", "ppo"])
def test_the_prompt_order_continues_and_the_spill_is_reused(release, run):
    job = prepare(parse_args(resume_options(run)))
    job.open.close()
    job.prompts.load_state_dict(migrate_data_position(checkpoint_files.loaded_state(job.args)["data"], job.prompts))
    spilled = Spill(Path(run, "spill"), job.args).read(4)
    assert [(s.index, s.prompt) for s in job.prompts.next_batch(3)] == [(s.index, s.prompt) for s in spilled]


@pytest.mark.parametrize("release", ["b584427"], indirect=True)
def test_a_tools_column_that_the_release_ignored_stays_ignored(release):
    path = Path("prompts.jsonl")
    path.write_text(path.read_text().replace("}", ', "tools": [{"name": "search"}]}'))
    job = prepare(parse_args(resume_options("grpo")))
    job.open.close()
    assert job.prompts.prompts[0].metadata == {}


def test_the_audit_accepts_the_logs(release, capsys):
    assert audit.main(["ppo/events.jsonl"]) == 0
    assert audit.main(["grpo/events.jsonl", "--shrinks", "1", "--heals", "1"]) == 0
    assert audit.main(["grpo/events.jsonl", "--heals", "2"]) == 1
    assert "expected 2 heals, the log holds 1" in capsys.readouterr().out
    (discard,) = [event for event in log.iter_events("grpo/events.jsonl") if event.get("decision") == "discard"]
    assert ("has ended abruptly" if release in RELEASES[7:] else "died") in dict(discard["votes"])[1]


@pytest.mark.e2e
def test_the_dashboard_serves_the_run(release):
    command = [sys.executable, "-m", "trainer_hooks.view", "grpo"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as view:
        try:
            url, token = view.stdout.readline().split()[0].split("#")
            headers = {"Authorization": f"Bearer {token}"}
            with httpx.Client(base_url=url, headers=headers, trust_env=False, timeout=60) as client:
                for name in ("events.jsonl", "metrics.jsonl"):
                    assert client.get(name).content == Path("grpo", name).read_bytes()
                assert client.get("/").is_success and client.get("/page/refresh.js").is_success
                while (summary := client.get("/summary/0").json())["progress"] < 1:
                    pass
                assert summary["state"]["rollouts"] > 0 and summary["rows"] and not summary["problem"]
        finally:
            view.kill()


def newer(data):
    """Set the format of a JSON object, which has none before format 2."""
    return b'{"format": 99,' + data[1:].replace(b'"format": 2,', b"", 1)


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("pattern", "change", "options", "message"),
    [
        ("checkpoints/*3/run.json", newer, "", "run.json has format version 99.*upgrade"),
        ("spill/*4.jsonl", newer, "", "4.jsonl has format version 99.*upgrade"),
        ("checkpoints/*/run.json", lambda data: data[:50], "", "run.json is damaged"),
        ("checkpoints/*/run.json", lambda data: data.replace(b'"steps"', b'"x"'), "", "is damaged.*steps"),
        ("checkpoints/*/run.json", lambda data: data.replace(b'"groups"', b'"x"'), "", "is damaged.*groups"),
        ("checkpoints/*/actor/*", lambda data: data[:-1], "", "rank-00000.pt is damaged"),
        ("events.jsonl", lambda data: data.replace(b'"seq":5', b'"seq":6'), "", "events.jsonl, line 6: checksum"),
        ("../prompts.jsonl", lambda data: data.replace(b'"ab"', b'"aa"'), "", "digest of their rows.*--on-data"),
        (None, None, "--advantage-estimator ppo", "has no critic"),
        (None, None, "--use-distributed-optimizer --output-dir new", "use_distributed_optimizer False"),
        (None, None, "--hf-checkpoint wider", r"hidden_size 16 \(now 64\)"),
    ],
)
def test_a_failed_load_gives_one_message_and_changes_nothing(release, pattern, change, options, message):
    for path in Path("grpo").glob(pattern) if pattern else ():
        path.write_bytes(change(path.read_bytes()))
    if "wider" in options:
        make_checkpoint("wider", characters="abcd>", chat_template="{{ messages[0].content }}>")
    before = files()
    with pytest.raises(ValueError, match=message) as raised:
        prepare(parse_args([*resume_options("grpo"), *options.split()]))
    assert "\n" not in str(raised.value) and files() == before


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("option", "change", "message", "by_size"),
    [
        ("--hf-checkpoint", {"layers": 2}, r"num_layers 1 \(now 2\)", None),
        (
            "--hf-checkpoint",
            {"characters": "abcd>efghijkl"},
            "128 values per rank in embedding",
            r"vocab_size 8 \(now 16\)",
        ),
        (
            "--hf-checkpoint",
            {"ffn": 32},
            r"512 values .*linear_fc1.weight \(now 1024\)",
            r"ffn_hidden_size 16 \(now 32\)",
        ),
        ("--hf-checkpoint", {"kv_heads": 2}, "linear_qkv", r"num_query_groups 1 \(now 2\)"),
        ("--hf-checkpoint", {"tied": False}, "no lm_head.weight", None),
        ("--hf-checkpoint", {"kind": "llama"}, "layernorm.weight, which this model lacks", None),
        ("--critic-load", {"ffn": 32}, "critic was saved with 512 values", None),
    ],
)
def test_loading_into_another_model_changes_nothing(release, option, change, message, by_size):
    """Checkpoints of format 2 record more of the model's sizes, so the error names the size instead of a tensor."""
    if by_size and release not in ("b584427", "e1b3eb7"):
        message = by_size
    saved = dict(characters="abcd>", layers=1, hidden=16, heads=2, kv_heads=1, head_dim=8, ffn=16)
    make_checkpoint("other", **saved | change)
    before = files()
    with pytest.raises(ValueError, match=message):
        prepare(parse_args([*resume_options("ppo"), option, "other"]))
    assert files() == before


@pytest.mark.e2e
def test_a_failed_load_does_not_write_the_built_in_task(release):
    before = files()
    with pytest.raises(ValueError, match="the number of prompts was 7"):
        prepare(parse_args(["--rollout-backend", "megatron", "--output-dir", "grpo", "--load", "grpo/checkpoints"]))
    assert files() == before


def test_a_resumed_run_keeps_its_task_files_under_their_old_names(release):
    shutil.copytree("model", "ppo/task/checkpoint")
    for name in ("train", "warmup", "evaluation"):
        shutil.copy("prompts.jsonl", f"ppo/task/{name}.jsonl")
    before, options = files(), resume_options("ppo")
    del options[2:8]  # --hf-checkpoint, --prompt-data and --label-key
    job = prepare(parse_args(options))
    job.open.close()
    assert job.args.prompt_data.endswith("ppo/task/train.jsonl")
    shutil.rmtree("ppo/launches")
    assert files() == before | {Path("ppo/.lock"): b""}


@pytest.mark.e2e
@pytest.mark.parametrize("rewritten", [False, True])
@pytest.mark.parametrize("damage", [lambda text: "", lambda text: text[:-9], lambda text: text[: text.rindex("\n{")]])
def test_a_damaged_spill_file_is_reported_and_not_used(release, rewritten, damage, caplog):
    spill = Spill(Path("grpo/spill"), parse_args(resume_options("grpo")))
    if rewritten:
        spill.write(4, spill.read(4))
    path = Path("grpo/spill/rollout-0000004.jsonl")
    path.write_text(damage(path.read_text()))
    assert spill.read(4) is None and f"{path} is damaged" in caplog.text


def test_a_log_that_a_newer_release_continued_is_rejected(release, monkeypatch, capsys):
    with monkeypatch.context() as future, log.EventLog("grpo/events.jsonl") as writer:
        future.setattr(log, "EVENT_LOG_FORMAT", 99)
        writer.append("run_started", run="r", trainer_cells=1, rollout_cells=1, resumed=True)
    assert audit.main(["grpo/events.jsonl"]) == 2
    assert "has format version 99" in capsys.readouterr().err
    with pytest.raises(ValueError, match="has format version 99"):
        log.EventLog("grpo/events.jsonl")
