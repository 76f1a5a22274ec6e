"""Saved and printed options hold no key, and keep the options that are only named like one."""

import subprocess
import sys
from argparse import Namespace
from types import MappingProxyType

import pytest

from trainer_hooks.credentials import HIDDEN, cleaned, without_credentials
from trainer_hooks.events.log import EventLog
from trainer_hooks.failures import save_traceback
from trainer_hooks.frameworks.launcher.changes import record_options
from trainer_hooks.frameworks.seam.settings import Settings


def test_credentials_are_hidden_by_name_in_urls_and_in_variables():
    names = "wandb_key", "sglang_admin_api_key", "rollout_http_token", "router_oracle_password", "hf_token"
    given = dict.fromkeys(names, "s3cr3t") | {
        "rm_url": "https://me:s3cr3t@host/score?api_key=s3cr3t&n=1",
        "datasets": [Namespace(config='{"api_key": "s3cr3t"}')],
        "frozen": MappingProxyType({"url": "http://me:s3cr3t@host"}),
        "addresses": ["http://me:s3cr3t@host"],
        "train_env_vars": {"WANDB_API_KEY": "s3cr3t", "AWS_SECRET_ACCESS_KEY": "s3cr3t", "NCCL_DEBUG": "INFO"},
    }
    saved = without_credentials(given)
    assert "s3cr3t" not in repr(saved) and given["wandb_key"] == "s3cr3t"
    assert "s3cr3t" in given["datasets"][0].config
    assert saved["rm_url"] == f"https://{HIDDEN}@host/score?api_key={HIDDEN}&n=1"
    assert saved["train_env_vars"]["NCCL_DEBUG"] == "INFO"


def test_other_options_stay():
    given = dict(
        input_key="prompt", eos_token="</s>", calculate_per_token_loss=True, wandb_key=None, url="http://a/b@c"
    )
    assert without_credentials(given) == given


@pytest.mark.parametrize(
    "line",
    [
        "  wandb_key ....................................... {}",
        "(Actor pid=1)   router_control_plane_api_keys ... {}",
        "  rm_url ......... http://{}@host/score",
        "  train_env_vars ... {{'WANDB_API_KEY': {}, 'NCCL_DEBUG': 'INFO'}}",
        "RouterArgs(api_key={}, port=1, oracle_password=None)",
        "EXEC: python3 train.py --wandb-key {} --lr 1 --sglang-api-key={}",
        'ray job submit --runtime-env-json={{"HF_TOKEN": {}, "A": "b"}}',
        "Error: retrying (url=https://host/v1?key={}",
    ],
)
def test_credentials_are_hidden_in_printed_lines(line):
    for secret in ("s3cr3t", "'s3cr3t'"):
        assert cleaned(line.replace("{}", secret).format()) == line.replace("{}", HIDDEN).format()


def test_other_lines_stay():
    text = """--rollout-http-token must be printable ASCII; --sglang-api-key with --rollout-http-token: leave one out
  wandb_key ....... None
  input_key ....... prompt
  eos_token ....... </s>
  max_tokens_per_gpu=9 at http://host:80/a and me@host"""
    assert cleaned(text) == text


def test_a_process_prints_no_credential_from_its_log_its_job_or_its_traceback():
    program = """
import logging, subprocess
from trainer_hooks.frameworks.security.credentials import filter_commands_with, filter_output
logging.basicConfig()
filter_output()
filter_commands_with("a job")
key = "s3c" + "r3t"
logging.warning("wandb_key=%s", key)
subprocess.run(["sh", "-c", f"echo a job --wandb-key {key} | tee /dev/stderr; exit 3"], check=True)
"""
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=120)
    assert result.stdout == f"a job --wandb-key {HIDDEN}\n" and "exit status 3" in result.stderr
    assert "s3cr3t" not in result.stderr and result.stderr.count(HIDDEN) >= 3


def test_a_run_stores_an_error_without_its_password(tmp_path):
    error = ConnectionError("http://me:s3cr3t@host/score does not answer")
    save_traceback(error, str(tmp_path))
    with EventLog(tmp_path / "events.jsonl") as log:
        log.append("manager_dead", cause=str(error))
    for name in ("error.log", "events.jsonl"):
        assert f"http://{HIDDEN}@host/score does not answer" in (tmp_path / name).read_text()


def test_a_save_does_not_change_the_record_with_which_a_resume_compares():
    record_options(args := Namespace(ssl_password=None, variables={"URL": "http://a/?key=b", "API_KEY": "c"}))
    (record,) = vars(args).keys() - {"ssl_password", "variables"}
    assert without_credentials(vars(args))[record] == vars(args)[record]


def test_the_record_leaves_out_the_objects_that_a_framework_derives():
    record_options(args := Namespace(stop=["a"], config=Namespace(key="b"), parts=[object()]))
    assert Settings(args).parsed_options == {"actor": {"--stop": "['a']"}}
