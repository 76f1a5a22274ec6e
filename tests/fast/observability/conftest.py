"""A successful trial (docs/trial.md) for the tests of `megatron-rollout report`, and a browser for the dashboard's."""

from contextlib import ExitStack, closing

import pytest
from written_trials import write_trial

from tests.browser.chromium import CHROMIUM, MISSING, Browser, served


def pytest_itemcollected(item):
    if "browser" in item.fixturenames:
        item.add_marker(pytest.mark.machine)


@pytest.fixture
def trial(tmp_path, monkeypatch):
    return write_trial(tmp_path, monkeypatch)


@pytest.fixture(scope="module")
def browser():
    if CHROMIUM is None:
        pytest.skip(MISSING)
    with closing(Browser()) as browser:
        yield browser


@pytest.fixture
def view(browser, tmp_path):
    """Return a function that opens the dashboard of `tmp_path`, and returns its server. The page must log no error."""
    with ExitStack() as servers:

        def view(**options):
            server = servers.enter_context(served(tmp_path))
            browser.open(server.url, **options)
            return server

        yield view
        browser.run("0")
        errors = list(browser.errors)
        browser.leave()
    assert errors == []
