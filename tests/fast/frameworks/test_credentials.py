"""Saved and printed options hold no key, and keep the options that are only named like one."""

from argparse import Namespace

from trainer_hooks.frameworks.credentials import HIDDEN, without_credentials
from trainer_hooks.frameworks.launcher.changes import record_options
from trainer_hooks.frameworks.settings import Settings


def test_credentials_are_hidden_by_name_in_urls_and_in_variables():
    names = "wandb_key", "sglang_admin_api_key", "rollout_http_token", "router_oracle_password", "hf_token"
    given = dict.fromkeys(names, "s3cr3t") | {
        "rm_url": "https://me:s3cr3t@host/score?api_key=s3cr3t&n=1",
        "addresses": ["http://me:s3cr3t@host"],
        "train_env_vars": {"WANDB_API_KEY": "s3cr3t", "AWS_SECRET_ACCESS_KEY": "s3cr3t", "NCCL_DEBUG": "INFO"},
    }
    cleaned = without_credentials(given)
    assert "s3cr3t" not in repr(cleaned) and given["wandb_key"] == "s3cr3t"
    assert cleaned["rm_url"] == f"https://{HIDDEN}@host/score?api_key={HIDDEN}&n=1"
    assert cleaned["train_env_vars"]["NCCL_DEBUG"] == "INFO"


def test_other_options_stay():
    given = dict(
        input_key="prompt", eos_token="</s>", calculate_per_token_loss=True, wandb_key=None, url="http://a/b@c"
    )
    assert without_credentials(given) == given


def test_a_save_does_not_change_the_record_with_which_a_resume_compares():
    record_options(args := Namespace(ssl_password=None, variables={"URL": "http://a/?key=b", "API_KEY": "c"}))
    (record,) = vars(args).keys() - {"ssl_password", "variables"}
    assert without_credentials(vars(args))[record] == vars(args)[record]


def test_the_record_leaves_out_the_objects_that_a_framework_derives():
    record_options(args := Namespace(stop=["a"], config=Namespace(key="b"), parts=[object()]))
    assert Settings(args).parsed_options == {"actor": {"--stop": "['a']"}}
