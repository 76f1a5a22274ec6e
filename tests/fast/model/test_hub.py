"""Models come from the Hugging Face Hub by name."""

import pytest

from megatron_rollout.model.hub import local_checkpoint, model_name
from megatron_rollout.serve.args import parse
from trainer_hooks.trainer.options import parse_args, validate
from trainer_hooks.trainer.tiny_checkpoint import make_checkpoint


@pytest.fixture
def cached(tmp_path, monkeypatch):
    """A tiny model in the Hub's cache, as Owner/tiny."""
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    repository = tmp_path / "models--Owner--tiny"
    (repository / "refs").mkdir(parents=True)
    (repository / "refs/main").write_text("abc")
    return str(make_checkpoint(repository / "snapshots/abc", characters="abc", kind="llama", tied=False))


def test_the_server_and_the_trainer_take_hub_names(cached, tmp_path):
    assert parse(["--model-path", "Owner/tiny"]).model_path == cached
    (prompts := tmp_path / "prompts.csv").write_text("input,label\nab,c\n")
    options = f"--hf-checkpoint Owner/tiny --prompt-data {prompts} --custom-rm-path a.b --rollout-backend megatron"
    validate(args := parse_args(options.split()))
    assert args.hf_checkpoint == cached
    assert (model_name(cached), model_name("/models/qwen/")) == ("Owner/tiny", "qwen")


def test_the_weights_of_an_unsupported_family_are_not_downloaded(tmp_path, monkeypatch):
    requested = []
    (tmp_path / "config.json").write_text('{"model_type": "gpt2"}')
    monkeypatch.setattr(
        "huggingface_hub.snapshot_download",
        lambda _, allow_patterns, **__: requested.extend(allow_patterns) or tmp_path,
    )
    message = "Owner/other: config.json: model_type 'gpt2' is not supported; the supported types are"
    with pytest.raises(ValueError, match=message):
        parse(["--model-path", "Owner/other"])
    (prompts := tmp_path / "prompts.csv").write_text("input,label\nab,c\n")
    with pytest.raises(ValueError, match=message):
        validate(parse_args(f"--hf-checkpoint Owner/other --prompt-data {prompts} --custom-rm-path a.b".split()))
    assert requested == ["config.json"] * 2


def test_a_mistyped_path_is_not_blamed_on_the_hub_alone(cached):
    with pytest.raises(OSError, match="^models/qwen: no such directory, and downloading it .* failed") as caught:
        local_checkpoint("models/qwen")
    assert "\n" not in str(caught.value)
