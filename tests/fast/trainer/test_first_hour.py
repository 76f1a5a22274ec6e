"""Typical mistakes of a first hour with the built-in trainer get one error or one warning, before Ray would start."""

import json
import logging
import shlex

import pyarrow.parquet
import pytest

from trainer_hooks.trainer import loop
from trainer_hooks.trainer.__main__ import main
from trainer_hooks.trainer.tiny_checkpoint import make_checkpoint

pytestmark = pytest.mark.e2e

OWN = "--hf-checkpoint model --prompt-data p.jsonl --input-key prompt --label-key answer --rm-type exact_match"
CUSTOM = OWN.replace("--rm-type exact_match", "--custom-rm-path")
VERL = f"{OWN} --prompt-data verl.parquet --label-key reward_model"


@pytest.fixture(scope="module")
def inputs(tmp_path_factory):
    root = tmp_path_factory.mktemp("first_hour")
    characters = "abc0123456789+=> "
    template = "{% for m in messages %}{{ m.content }}{% endfor %}>"
    make_checkpoint(root / "model", characters=characters, chat_template=template)
    make_checkpoint(root / "base", characters=characters)
    chat = [{"role": "user", "content": "1+1="}, {"role": "assistant", "content": "2"}]
    (root / "shards").mkdir()
    for name, prompts in {
        "p": [f"{i}+1=" for i in range(40)],
        "long": ["1+" * (40 if i else 1) + str(i) for i in range(40)],
        "sharegpt": [[{"from": "human", "value": "1+1="}]] * 2,
        "sft": [chat, [{"role": "user", "content": "2+0="}, chat[1]]],
        "shards/0": ["1+1="],
        "shards/1": ["2+0="],
    }.items():
        (root / f"{name}.jsonl").write_text("".join(json.dumps({"prompt": p, "answer": "12"}) + "\n" for p in prompts))
    (root / "typed.jsonl").write_text('{"prompt": "0+2=", "answer": "2", "metadata": {"rm_type": "math"}}\n')
    verl = {"reward_model": {"style": "rule", "ground_truth": "2"}, "extra_info": {"index": 0}}
    rows = [verl | {"prompt": [{"role": "user", "content": f"{i}+1="}]} for i in range(4)]
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), root / "verl.parquet")
    (root / "my_reward.py").write_text("def right(args, sample): return 1\ndef trl(completions, **more): return [1]\n")
    (root / "file").touch()
    return root


@pytest.fixture
def start(inputs, tmp_path, monkeypatch, capsys, caplog):
    """Return a function that runs a command up to the start of Ray, and returns (status, errors, warnings)."""
    monkeypatch.chdir(inputs)
    monkeypatch.syspath_prepend(inputs)
    monkeypatch.setattr(loop, "run", lambda job, _keeps_ray: job.open.close() or 0)
    monkeypatch.setattr("signal.signal", lambda *_: None)

    def run(options):
        try:
            status = main(["--output-dir", str(tmp_path), *shlex.split(options)])
        except SystemExit as stopped:
            status = stopped.code
        errors = [line for line in capsys.readouterr().err.splitlines() if line.startswith("error: ")]
        ours = (record for record in caplog.records if record.name.startswith("trainer_hooks"))
        return status, errors, [record.getMessage() for record in ours if record.levelno >= logging.WARNING]

    return run


def cases(table):
    return pytest.mark.parametrize(("options", "part"), table.items(), ids=[o.replace(OWN, "OWN") for o in table])


@cases(
    {
        "--num-rollouts 3": "did you mean --num-rollout?",
        "--num_rollout 3": "did you mean --num-rollout?",
        "--learning-rate 1e-5": "--learning-rate 1e-5; --help lists the options",
        "--use-wandb": "--use-wandb; --help lists the options",
        "--rollout-backend megatorn": "megatron",
        "--lr 1e-3x": "invalid float value: '1e-3x'",
        "--kl-coef 0.1": "takes --kl-loss-coef instead",
        "--advantage-estimator gspo": "invalid choice: 'gspo'",
        "--use-dynamic-batch-size": "--max-tokens-per-gpu",
        "--max-rollouts-ahead 2": "--use-rollout-logprobs",
        "--tensor-model-parallel-size 3 --rollout-tensor-model-parallel-size 1": "--tensor-model-parallel-size 3",
        "--colocate --num-rollout-cells 3": "--num-rollout-cells is 3 and --num-trainer-cells 2",
        "--load nowhere": "no such directory",
        "--output-dir file": "file: cannot be written: Not a directory; choose a writable directory",
        "--output-dir file/run": "file/run: cannot be written: Not a directory; choose a writable directory",
        "--save-hf model": "choose an empty directory",
        "--num-trainer-cells 0": "--num-trainer-cells must be",
        f"{OWN} --hf-checkpoint ./modle": "modle",
        f"{OWN} --hf-checkpoint ./model/config.json": "config.json",
        f"{OWN} --hf-checkpoint shards": "config.json",
        f"{OWN} --prompt-data ''": "no such file",
        f"{OWN} --eval-prompt-data @[0:9]": "no such file",
        f"{OWN} --prompt-data q.jsonl": "q.jsonl: no such file",
        f"{OWN} --prompt-data 'shards/*.csv'": "no such file",
        f"{OWN} --prompt-data openai/gsm8k": "no such file",
        OWN.replace("--input-key prompt", ""): "no key 'input' (--input-key); it has answer, prompt",
        f"{OWN} --label-key anwser": "no key 'anwser' (--label-key); it has answer, prompt",
        f"{OWN} --eval-prompt-data typed.jsonl": "--eval-prompt-data, prompt 1: rm_type 'math'",
        f"{OWN} --rm-type math": "choose from exact_match",
        OWN.replace("--rm-type exact_match", ""): "--rm-type or --custom-rm-path is needed",
        f"{OWN} --eval-prompt-data aime p.jsonl": "unrecognized arguments: p.jsonl",
        f"{OWN} --rollout-max-context-len 4096": "--rollout-max-context-len",
        f"{OWN} --hf-checkpoint base --apply-chat-template": "has no chat template",
        f"{OWN} --prompt-data sharegpt.jsonl --apply-chat-template": "messages with a 'role'",
        VERL: "a conversation needs --apply-chat-template",
        f"{VERL}.truth --apply-chat-template": "it has reward_model.ground_truth, reward_model.style",
        f"{CUSTOM} my_reward.py": "has no function 'py'",
        f"{CUSTOM} my_reward:right": "must be module.function",
        f"{CUSTOM} ./my_reward.py:right": "--custom-rm-path ./my_reward.py:right",
        f"{CUSTOM} my_reward.rigth": "has no function 'rigth'",
        f"{CUSTOM} my_reward.trl": "must take (args, sample)",
    }
)
def test_one_error(start, options, part):
    status, errors, _ = start(options)
    assert status == 2 and len(errors) == 1 and part in errors[0], errors


@cases(
    {
        "--lr 0": "cannot learn with --lr 0",
        "--rollout-temperature 0": "nothing is explored",
        "--rollout-temperature 0 --advantage-estimator ppo": "nothing is explored",
        "--kl-loss-coef 0.1 --kl-loss-type k1": "Pass --kl-loss-type low_var_kl",
        "--advantage-estimator reinforce_plus_plus": "no baseline without --normalize-advantages",
        "--advantage-estimator reinforce_plus_plus_baseline --n-samples-per-prompt 1": "cancels every reward",
        "--num-critic-only-steps 500 --advantage-estimator ppo": "cannot learn with that many --num-critic-only-steps",
        "--gamma 0.9": "--gamma has no effect with grpo",
        f"{OWN} --min-lr 1e-4": "--min-lr has no effect with --lr-decay-style constant",
        f"{OWN} --lr-decay-iters 10": "--lr-decay-iters has no effect",
        f"{OWN} --eps-clip 0.1": "--eps-clip has no effect with one step per rollout",
        f"{OWN} --kl-loss-type k2": "--kl-loss-type has no effect",
        f"{OWN} --rollout-stop-token-ids 999999": "999999 has no effect",
        OWN.replace("--label-key answer", ""): "repeating the label None earns only 0. Check --label-key",
        f"{OWN} --rollout-max-response-len 1": "repeating the label '12' earns only 0",
        f"{OWN} --prompt-data long.jsonl": "--prompt-data: 39 of 40 prompts leave no room",
        f"{OWN} --eval-prompt-data long.jsonl": "--eval-prompt-data: 39 of 40 prompts leave no room",
        f"{OWN} --prompt-data sft.jsonl --apply-chat-template": "2 prompts end with the assistant's message",
        f"{VERL} --apply-chat-template": "Give --label-key one of reward_model.style, reward_model.ground_truth",
    }
)
def test_one_warning(start, options, part):
    status, errors, warnings = start(options)
    assert (status, errors) == (0, []) and len(warnings) == 1 and part in warnings[0], warnings


@pytest.mark.parametrize(
    "options",
    [
        "",
        "--advantage-estimator ppo --gamma 0.9",
        "--enable-fault-injection --inject-fault before_vote:SIGKILL:trainer:0@50",
        "--profile --profile-step-start 60 --profile-step-end 61",
        "--kl-loss-coef 0.1 --max-rollouts-ahead 2 --use-tis --global-batch-size 1000 --rollout-top-p 0.9 --eval-interval 5",
        "--save checkpoints --colocate --num-rollout-cells 2",
        f"{OWN} --prompt-data shards",
        f"{OWN} --prompt-data 'shards/*.jsonl'",
        f"{VERL}.ground_truth --apply-chat-template",
        f"{CUSTOM} my_reward.right",
    ],
    ids=lambda options: options.replace(OWN, "OWN"),
)
def test_a_sound_command_gets_no_message(start, options):
    assert start(options) == (0, [], [])
