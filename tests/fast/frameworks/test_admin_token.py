"""A run's servers get an admin token, which stays out of the options and the command lines."""

import argparse
import json
import pickle
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import requests
from ray import cloudpickle

from megatron_rollout.distributed.ports import ADMIN_TOKEN_VARIABLE, TOKEN_VARIABLE
from trainer_hooks.frameworks.options.args import add_launcher_arguments
from trainer_hooks.frameworks.security.admin_token import (
    admin_token,
    choose_admin_token,
    send_admin_token,
    with_admin_token,
)
from trainer_hooks.frameworks.security.auth import choose_token
from trainer_hooks.frameworks.servers.command import server_command, token_variables
from trainer_hooks.frameworks.slime.servers.process import Server, StandbyServer


@pytest.fixture
def launch(monkeypatch, tmp_path):
    """Return a function that chooses the tokens of a new launch, and returns its options."""
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))

    def launch(*words, **framework_options):
        monkeypatch.setattr("trainer_hooks.frameworks.security.admin_token._token", None)
        args = add_launcher_arguments(argparse.ArgumentParser()).parse_args(list(map(str, words)))
        vars(args).update(framework_options, hf_checkpoint="model")
        choose_token(args)
        choose_admin_token(args)
        return args

    return launch


def test_the_token_is_in_a_private_file_and_survives_a_restart(launch, tmp_path, capsys):
    args = launch("--output-dir", tmp_path / "run")
    token, file = admin_token(), tmp_path / "run/admin_token"
    assert len(token) >= 32 and file.read_text() == token and file.stat().st_mode & 0o777 == 0o600
    printed = capsys.readouterr().err
    assert str(file) in printed and token not in printed
    assert token.encode() not in pickle.dumps(args)
    launch("--output-dir", tmp_path / "run")
    assert admin_token() == token
    launch("--output-dir", tmp_path / "another")
    assert admin_token() != token


def test_a_token_that_others_could_read_is_replaced(launch, tmp_path):
    (file := tmp_path / "admin_token").write_text("known")
    file.chmod(0o644)
    launch("--output-dir", tmp_path)
    assert file.read_text() == admin_token() != "known" and file.stat().st_mode & 0o777 == 0o600


def test_a_run_without_a_directory_gets_a_temporary_file(launch, capsys):
    launch()
    file = Path(capsys.readouterr().err.split()[-1])
    assert file.read_text() == admin_token() and file.stat().st_mode & 0o777 == 0o600


def test_the_options_decide_which_tokens_the_servers_get(launch, monkeypatch):
    assert list(token_variables(launch())) == list(token_variables(launch("--rollout-http-token", "")))
    assert list(token_variables(launch())) == [ADMIN_TOKEN_VARIABLE]
    assert token_variables(launch("--rollout-http-token", "none")) == {}
    assert token_variables(launch("--rollout-http-token", "mine")) == {TOKEN_VARIABLE: "mine"}
    first, second = (token_variables(launch("--rollout-http-token", "auto")) for _ in range(2))
    assert list(first) == [TOKEN_VARIABLE] and first != second
    assert token_variables(launch(sglang_admin_api_key="key")) == {ADMIN_TOKEN_VARIABLE: "key"}
    assert token_variables(launch(rollout_external=True)) == {}
    inherited = {TOKEN_VARIABLE: "inherited", ADMIN_TOKEN_VARIABLE: "chosen"}
    for name, token in inherited.items():
        monkeypatch.setenv(name, token)
    assert token_variables(launch(rollout_external=True)) == inherited
    assert token_variables(launch()) == {ADMIN_TOKEN_VARIABLE: "chosen"}


@pytest.mark.parametrize("option", ["", "auto", "none"])
@pytest.mark.parametrize("is_spare", [False, True])
def test_a_server_gets_its_tokens_only_through_its_environment(launch, tmp_path, monkeypatch, option, is_spare):
    python, seen = tmp_path / "python", tmp_path / "environment.json"
    python.write_text(f"#!{sys.executable}\nimport json, os\njson.dump(dict(os.environ), open({str(seen)!r}, 'w'))\n")
    python.chmod(0o755)
    args = launch("--rollout-python", python, "--rollout-http-token", option)
    tokens = token_variables(args)
    for name in (TOKEN_VARIABLE, ADMIN_TOKEN_VARIABLE):
        monkeypatch.setenv(name, "of another run")
    process = StandbyServer(args, 1).process if is_spare else Server(server_command(args), {}, None, tokens)._process
    assert process.wait(60) == 0
    environment = json.loads(seen.read_text())
    assert {name: environment[name] for name in environment.keys() & {TOKEN_VARIABLE, ADMIN_TOKEN_VARIABLE}} == tokens
    assert not any(token in word for token in tokens.values() for word in process.args)


def test_an_actors_class_brings_the_token_to_its_process(launch):
    actor = with_admin_token(argparse.Namespace)
    launch()  # The launcher derives its classes before it chooses the token.
    program = """import pickle, sys
from trainer_hooks.frameworks.security.admin_token import admin_token
print(admin_token(), pickle.load(sys.stdin.buffer).__name__, admin_token())"""
    done = subprocess.run([sys.executable, "-c", program], input=cloudpickle.dumps(actor), capture_output=True)
    assert done.stdout.decode().split() == ["None", "Namespace", admin_token()], done.stderr


def test_an_engine_actor_sends_the_token_only_to_its_own_server(launch, monkeypatch, tmp_path):
    (tmp_path / "netrc").write_text("default login anonymous password me")
    monkeypatch.setenv("NETRC", str(tmp_path / "netrc"))
    monkeypatch.setattr(requests.Session, "request", requests.Session.request)  # This undoes the patch afterwards.
    monkeypatch.setattr(requests.Session, "send", lambda session, request, **_: request)
    launch()
    send_admin_token(SimpleNamespace(server_host="127.0.0.1", server_port=1500))
    assert requests.post("http://127.0.0.1:1500/pause_generation").headers["Authorization"] == f"Bearer {admin_token()}"
    to_router = requests.post("http://127.0.0.1:15001/workers", json={"url": "http://127.0.0.1:1500"})
    assert admin_token() not in f"{to_router.headers} {to_router.body}"
