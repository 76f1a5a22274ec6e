"""Add the flags and routes of the installed release to interface.json: `RELEASE_PYTHON interface_snapshot.py`."""

import argparse
import contextlib
import importlib
from pathlib import Path
from unittest import mock

from api_snapshot import add_release

RECORD = Path(__file__).with_name("interface.json")
COMMANDS = {
    "megatron_rollout.serve": "main",
    "trainer_hooks.audit": "main",
    "trainer_hooks.chaos": "main",
    "trainer_hooks.compare.cli": "main",
    "trainer_hooks.doctor.cli": "main",
    "trainer_hooks.trainer.options": "parse_args",
    "trainer_hooks.trainer.tiny_checkpoint": "main",
    "trainer_hooks.view": "main",
}


class Parsing(BaseException):
    """Carries the parser out of a command before the command does anything."""


def load(*modules):
    """Import the first of `modules` that this release has."""
    for name in modules:
        with contextlib.suppress(ModuleNotFoundError):
            return importlib.import_module(name)


def words(parser):
    """List each flag as `--switch` or `--option=`, and each of its choices as `--option=choice`."""
    found = []
    for flag, action in parser._option_string_actions.items():
        found += [flag + "=" * (action.nargs != 0), *(f"{flag}={choice}" for choice in action.choices or ())]
    return " ".join(sorted(found))


def snapshot():
    def stop(parser, *args, **kwargs):
        raise Parsing(parser)

    found = {}
    with mock.patch.object(argparse.ArgumentParser, "parse_known_args", stop), mock.patch("signal.signal"):
        for module, name in COMMANDS.items():
            try:
                if entry := getattr(load(module), name, None):
                    entry([])
            except Parsing as parsing:
                found[module] = words(*parsing.args)
    for module, name in (
        (load("trainer_hooks.hosts.args", "trainer_hooks.host_args"), "add_host_arguments"),
        (load("trainer_hooks.arguments"), "add_rollout_backend_arguments"),
    ):
        if hasattr(module, name):
            found[name] = words(getattr(module, name)(argparse.ArgumentParser()))
    app = load("megatron_rollout.http.app", "megatron_rollout.frontend.app").build_app(mock.MagicMock())
    found["routes"] = " ".join(
        sorted(method + route.path for route in app.routes for method in route.methods - {"HEAD"})
    )
    return found


if __name__ == "__main__":
    add_release(RECORD, snapshot())
