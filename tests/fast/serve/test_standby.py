"""The warm spare of a rollout server."""

from argparse import ArgumentParser

import pytest
from dist_utils import wait_for
from spare_servers import check_takeover_and_copy, children

from megatron_rollout.runtime.ray_utils import process_stat
from trainer_hooks.frameworks.options.args import add_launcher_arguments
from trainer_hooks.frameworks.servers.command import server_command
from trainer_hooks.frameworks.slime.servers.process import StandbyServer


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_spare_becomes_a_server_and_copies_the_weights_of_another(tmp_path):
    check_takeover_and_copy(tmp_path, sender_tp=2)


@pytest.mark.e2e
@pytest.mark.parametrize("cause", ["its owner exits", "the environment changes"])
def test_an_unused_spare_leaves_no_process(cause, tmp_path, monkeypatch):
    args = add_launcher_arguments(ArgumentParser()).parse_args([])
    args.hf_checkpoint = str(tmp_path)
    standby = StandbyServer(args, 1)
    (rank,) = wait_for(lambda: children(standby.process.pid))
    if cause == "its owner exits":
        standby.channel.close()
    else:
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "5")
        assert not standby.become(server_command(args))
    standby.process.wait(60)
    wait_for(lambda: process_stat(rank) is None)
