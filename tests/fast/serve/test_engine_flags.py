"""A flag that `EngineConfig` declares reaches its field from every entry point that has it."""

import argparse
import pickle
from dataclasses import dataclass, fields

import pytest

from megatron_rollout.config.engine import ENGINE_FLAGS, EngineConfig
from megatron_rollout.config.flags import ConfigError, field_values, flags_of, natural, option, server_words
from megatron_rollout.serve.args import make_spec, parse
from trainer_hooks.arguments import add_engine_arguments
from trainer_hooks.frameworks.options.args import add_launcher_arguments
from trainer_hooks.frameworks.servers.command import server_command
from trainer_hooks.trainer.options import parse_args
from trainer_hooks.trainer.setup import rollout_config

#: The words that a flag needs beside it, or in place of the value that `example` would choose.
WORDS = {"--chunked-prefill-size": "100", "--speculative-num-steps": "4 --speculative-algorithm ngram"}


def engine_of(entry_point, words, checkpoint):
    if entry_point == "trainer":
        return rollout_config(parse_args(["--rollout-backend", "megatron", *words])).engine
    if entry_point == "launcher":
        command = server_command(add_launcher_arguments(argparse.ArgumentParser()).parse_args(words))
        words = command[command.index("megatron_rollout.serve") + 1 :]
    return make_spec(parse(["--model-path", str(checkpoint), *words])).engine


def example(flag):
    """Return the words that give a flag another value than its default, and the fields that they must set."""
    if flag.name == "--no-rollout-drafts":
        return ["--rollout-drafts"], {"speculative_algorithm": None, "sampling_noise": "uniform"}
    if flag.kind is None:
        return [], flag.implies or {flag.sets: not flag.unset}
    if isinstance(flag.kind, tuple):
        value = next(one for one in reversed(flag.kind) if one not in (flag.trainer_default, flag.server_default))
        return [value], {flag.sets: value}
    numbers = (number for number in ("4", "2", "1") if flag.kind.holds(int(number)) and int(number) != flag.unset)
    words = WORDS.get(flag.name, next(numbers)).split()
    return words, {flag.sets: flag.kind(words[0])}


CASES = [(flag, entry_point) for flag in ENGINE_FLAGS for entry_point in flag.only if entry_point != "custom"]


@pytest.mark.parametrize(("flag", "entry_point"), CASES, ids=[f"{where}{flag.name}" for flag, where in CASES])
def test_each_name_of_a_flag_sets_its_field(checkpoints, flag, entry_point):
    words, expected = example(flag)
    for name in flag.names(entry_point).split():
        engine = engine_of(entry_point, [name, *words], checkpoints["qwen3"])
        assert {field: getattr(engine, field) for field in expected} == expected


def test_each_field_declares_whether_true_on_policy_accepts_it():
    assert [one.name for one in fields(EngineConfig) if one.metadata.get("exact") is None] == []


@pytest.mark.parametrize(
    "flag", [flag for flag in flags_of(EngineConfig) if "server" in flag.only], ids=lambda f: f.name
)
def test_true_on_policy_accepts_the_flags_that_cannot_change_a_logprob(checkpoints, flag):
    words, expected = (["triton"], {flag.sets: "triton"}) if flag.sets == "attention_backend" else example(flag)
    words = ["--true-on-policy", flag.name, *words]
    if flag.sets in ("return_indexer_topk", "kv_cache_dtype", "prefix_cache_versions", "fp32_lm_head"):
        with pytest.raises(ConfigError):
            engine_of("server", words, checkpoints["qwen3"])
        return
    engine = engine_of("server", words, checkpoints["qwen3"])
    assert getattr(engine, flag.sets) == expected[flag.sets]


@pytest.mark.parametrize(
    ("entry_point", "mode"), [("server", "offload"), ("trainer", "recompute"), ("launcher", "recompute")]
)
def test_each_entry_point_keeps_its_default(checkpoints, entry_point, mode):
    assert engine_of(entry_point, [], checkpoints["qwen3"]).kv_cache_management_mode == mode


@pytest.mark.parametrize("entry_point", ["server", "trainer"])
def test_an_options_own_flag_overrides_what_a_switch_implies(checkpoints, entry_point):
    words = "--rollout-prefix-cache --disable-radix-cache --rollout-sampling-noise uniform --rollout-drafts"
    engine = engine_of(entry_point, words.split(), checkpoints["qwen3"])
    assert (engine.prefix_caching, engine.sampling_noise, engine.speculative_algorithm) == (True, "uniform", "ngram")


def test_zero_is_a_value_and_a_switch_turns_off_what_is_on_by_default():
    @dataclass
    class Config:
        steps: int = option(8, natural, "--steps", "Steps.")
        hints: bool = option(True, None, "--no-hints", "No hints.")

    parser = argparse.ArgumentParser()
    for flag in (flags := flags_of(Config)):
        flag.add_to(parser, "Test", "launcher")
    words = ["--steps", "0", "--no-hints"]
    assert server_words(flags, parser.parse_args(words)) == words
    assert Config(**field_values(flags, parser.parse_args(words), "launcher")) == Config(0, False)
    assert Config(**field_values(flags, parser.parse_args([]), "launcher")) == Config(8, True)
    assert "Steps (default: 8)." in parser.format_help()


def test_the_declared_values_are_checked_without_a_parser():
    with pytest.raises(ConfigError) as caught:
        EngineConfig(max_requests=True, buffer_size_gb=0, dtype="int8", speculative_num_steps=9)
    assert caught.value.problems == [
        "max_requests must be an integer >= 1, got True",
        "buffer_size_gb must be a finite number > 0, got 0",
        "dtype must be one of ['float32', 'bfloat16'], got 'int8'",
        "speculative_num_steps must be an integer from 1 to 8, got 9",
    ]


def test_a_trainer_of_ones_own_may_still_define_true_on_policy():
    parser = add_engine_arguments(argparse.ArgumentParser())
    parser.add_argument("--true-on-policy", type=int)
    assert parser.parse_args(["--true-on-policy", "1"]).true_on_policy == 1


def test_the_servers_help_does_not_show_the_token(monkeypatch, capsys):
    monkeypatch.setenv("MEGATRON_ROLLOUT_TOKEN", "swordfish")
    with pytest.raises(SystemExit):
        parse(["--help"])
    assert "--api-key" in (shown := capsys.readouterr().out) and "swordfish" not in shown


def test_the_problems_of_an_error_reach_another_process():
    copy = pickle.loads(pickle.dumps(ConfigError(["one", "another"])))
    assert (copy.problems, str(copy)) == (["one", "another"], "one; another")
