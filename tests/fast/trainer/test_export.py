"""`megatron-rollout export` for the built-in trainer and for adapters, and what it leaves behind when it fails."""

import contextlib
import json
import re
import shutil
import tarfile
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file
from tiny_models import load_reference
from training_support import _batch, _trainer

from megatron_rollout.model.checkpoint import HFReader
from trainer_hooks.arguments import run_point
from trainer_hooks.cells.ranks.snapshot import CheckpointDamaged, Snapshot
from trainer_hooks.export import built_in, writing
from trainer_hooks.export.cli import export
from trainer_hooks.trainer.checkpoint_files import mapped_rank

TESTS = Path(__file__).parents[2]
STORED = TESTS / "fast/migrations/stored_runs"


def unpack(archive, directory):
    with tarfile.open(archive) as tar:
        tar.extractall(directory, filter="data")


@pytest.fixture
def stored(tmp_path, monkeypatch):
    """Work beside the runs of 0.7.0, whose checkpoints do not name their base model."""
    unpack(STORED / "348bd976.tar.xz", tmp_path)
    monkeypatch.chdir(tmp_path)
    return tmp_path


def exported(run, directory="out", base="model"):
    return export(run_point(str(run)), Path(directory), base and str(base))


def _train_and_save(rank, world, checkpoint, layout, folder):
    trainer, data = _trainer(checkpoint, temperature=1.0, **layout), _batch(5, per_token=True)
    trainer.forward_backward(data)
    trainer.step()
    digest = Snapshot((None, trainer.state())).write(Path(folder, f"rank-{rank:05d}.pt"))
    return digest, [list(map(int, tokens)) for tokens in data["tokens"]], trainer.logprobs(data)


@pytest.mark.parametrize(
    ("family", "tp", "pp"), [("qwen3-tied", 1, 2), ("qwen3_moe", 2, 1), ("qwen3_next", 2, 1), ("llama", 1, 1)]
)
def test_transformers_has_the_trainers_logprobs(two_ranks, checkpoints, tmp_path, family, tp, pp):
    base = shutil.copytree(checkpoints[family], tmp_path / "base")
    weights = load_file(base / "model.safetensors") | {"visual.weight": torch.ones(2)}
    weights.setdefault("lm_head.weight", weights["model.embed_tokens.weight"].clone())  # As in Qwen3-0.6B.
    save_file(weights, base / "model.safetensors", metadata={"format": "pt"})
    (folder := tmp_path / "save/rollout-0000000/actor").mkdir(parents=True)
    ranks = two_ranks.run(_train_and_save, str(base), dict(tp=tp, pp=pp), str(folder))
    files = {"actor": {f"rank-{rank:05d}.pt": digest for rank, (digest, *_) in enumerate(ranks)}}
    state = dict(run="a", rollout_id=0, version=1, data={"day": ""}, steps={}, files=files, hf_checkpoint=str(base))
    (folder.parent / "run.json").write_text(json.dumps(state | {"shards": f"TP {tp}, PP {pp} and 2 ranks"}))

    assert "1 untrained ones, such as visual.weight" in exported(tmp_path / "save", tmp_path / "out", base=None)

    def error(directory):
        model, (_, samples, trained) = load_reference(directory), ranks[-1]
        errors = []
        for tokens, row in zip(map(torch.tensor, samples), trained, strict=True):
            logprobs = model(tokens[None]).logits[0, :-1].log_softmax(1).gather(1, tokens[1:, None])[:, 0]
            errors += (logprobs[len(logprobs) - len(row) :] - row).abs().tolist()
        return max(errors)

    assert error(tmp_path / "out") < 2e-5 < 1e-2 < error(base)


@pytest.mark.parametrize("archive", sorted(STORED.glob("*.tar.xz")), ids=lambda path: path.name[:7])
def test_each_checkpoint_of_an_earlier_release_is_exported(archive, tmp_path):
    unpack(archive, tmp_path)
    for point, rollout in (("ppo", 3), ("ppo/checkpoints:1", 1)):
        exported(tmp_path / point, tmp_path / str(rollout), tmp_path / "model")
        state = mapped_rank(tmp_path / f"ppo/checkpoints/rollout-000000{rollout}/actor/rank-00000.pt")["model"]
        read = HFReader(tmp_path / str(rollout))
        assert torch.equal(read.whole("model.embed_tokens.weight"), state["embedding.word_embeddings.weight"])
        assert read.files.keys() == HFReader(tmp_path / "model").files.keys()


def test_a_large_model_has_several_files_that_others_can_read(stored, monkeypatch):
    monkeypatch.setattr(writing, "_SHARD_BYTES", 1000)
    (stored / "out").mkdir()
    exported("grpo")
    assert len(set(HFReader("out").files.values())) > 2
    assert {file.stat().st_mode for file in Path("out").iterdir()} == {Path("out/config.json").stat().st_mode}
    assert load_reference("out").config.vocab_size == 8


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (dict(run="grpo", directory="model"), "is not an empty directory"),
        (dict(run="grpo", directory="prompts.jsonl"), "is not an empty directory"),
        (dict(run="grpo:2"), "are those of the rollouts 1, 3"),
        (dict(run="model"), "has no complete checkpoint"),
        (dict(run="typo"), "is no directory"),
        (dict(run="grpo", base=None), "does not say where its base model is; .* --hf-checkpoint"),
        (dict(run="grpo", base="ppo"), "has no config.json"),
        (dict(run="grpo", base="other"), r"with which the run began in --hf-checkpoint"),
        (dict(run="ahead"), "rank-00000.pt is damaged"),
    ],
)
def test_a_refusal_changes_no_file(stored, arguments, message):
    config = shutil.copytree(stored / "model", stored / "other") / "config.json"
    config.write_text(json.dumps(json.loads(config.read_text()) | {"intermediate_size": 32}))
    (stored / "ahead/checkpoints/rollout-0000003/actor/rank-00000.pt").write_bytes(b"PK")
    before = {path: path.is_file() and path.read_bytes() for path in stored.rglob("*")}
    with pytest.raises((ValueError, CheckpointDamaged), match=message):
        exported(**arguments)
    assert {path: path.is_file() and path.read_bytes() for path in stored.rglob("*")} == before


@pytest.mark.parametrize("error", [OSError, KeyboardInterrupt, ValueError])
def test_a_full_disk_an_interrupt_or_a_rival_leaves_no_half_model(stored, monkeypatch, error):
    def fail(*_):
        if error is not ValueError:
            raise error
        shutil.copytree("model", "out")

    monkeypatch.setattr(writing, "copy_description", fail)
    before = set(stored.iterdir())
    with pytest.raises(error):
        exported("grpo")
    assert set(stored.iterdir()) - before == ({stored / "out"} if error is ValueError else set())
    assert not Path("out/model.safetensors.index.json").exists()


def test_an_adapter_gets_the_names_of_peft_or_is_refused(tmp_path):
    unpack(TESTS / "hosts/stored/348bd976-lora-run.tar.xz", tmp_path)
    base, file = tmp_path / "job/hf", tmp_path / "a/saved/iter_0000000/adapter/adapter_model.bin"
    exported(tmp_path / "a/saved:0", tmp_path / "out", base)
    weights, saved = load_file(tmp_path / "out/adapter_model.safetensors"), torch.load(file)
    torch.testing.assert_close(weights, {f"base_model.model.{name}": saved[name] for name in saved}, rtol=0, atol=0)
    config = json.loads((tmp_path / "out/adapter_config.json").read_text())
    linear = [name for name, _ in load_reference(base).named_modules() if name.endswith("_proj")]
    assert (config["target_modules"], config["base_model_name_or_path"]) == (sorted(linear), str(base))

    for name in ("model.layers.0.self_attn.qkv_proj.lora_A.weight", "model.layers.0.mlp.up_proj.lora_B.weight"):
        torch.save(saved | {name: torch.zeros(4, 64)}, file)
        with pytest.raises(ValueError, match=f"{name} .* fits no linear layer"):
            exported(tmp_path / "a/saved:0", tmp_path / "refused", base)

    torch.save(saved, file)
    shutil.copy(tmp_path / "out/adapter_model.safetensors", file.parent)  # Release 0.8.0 has saved both files.
    exported(tmp_path / "a/saved:0", tmp_path / "again", base)
    torch.testing.assert_close(load_file(tmp_path / "again/adapter_model.safetensors"), weights, rtol=0, atol=0)


@pytest.mark.parametrize(
    ("names", "value", "problem"),
    [
        (r"layers\.0\..*down_proj", 0.0, None),
        (r"layers\.0\.", 0.0, r"all 7 matrices of model\.layers\.0 are zero"),
        (r"model\.norm", torch.nan, r"the weight model\.norm\.weight is not finite"),
    ],
)
def test_undefined_weights_are_not_exported(stored, monkeypatch, names, value, problem):
    whole_tensors = built_in._whole_tensors

    def damaged(*arguments):
        for name, tensor in whole_tensors(*arguments):
            yield name, tensor.fill_(value) if re.search(names, name) else tensor

    monkeypatch.setattr(built_in, "_whole_tensors", damaged)
    with pytest.raises(ValueError, match=problem) if problem else contextlib.nullcontext():
        exported("grpo")
    assert [path.name for path in stored.glob("*out*")] == ([] if problem else ["out"])


def test_an_adapter_of_zeros_is_not_exported(tmp_path):
    unpack(TESTS / "hosts/stored/348bd976-lora-run.tar.xz", tmp_path)
    saved = torch.load(file := tmp_path / "a/saved/iter_0000000/adapter/adapter_model.bin")
    torch.save({name: tensor * ("lora_A" in name) for name, tensor in saved.items()}, file)
    exported(tmp_path / "a/saved:0", tmp_path / "untrained", tmp_path / "job/hf")
    torch.save({name: tensor * 0 for name, tensor in saved.items()}, file)
    with pytest.raises(ValueError, match="does not hold a trained model"):
        exported(tmp_path / "a/saved:0", tmp_path / "out", tmp_path / "job/hf")
