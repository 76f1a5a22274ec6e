""".ci/release runs its tiers, counts only clean passes, and says whether a commit has passed."""

import json
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from megatron_rollout.runtime.threads import wait_until

ROOT = Path(__file__).parents[3]
sys.path.insert(0, str(ROOT / "tests/release"))

import release_steps  # noqa: E402
import verdicts  # noqa: E402

# The check kills all descendants of its process after a step, so it gets a process of its own, in a small repository.
STEPS = """
CHECKOUTS = {"SLIME_ROOT": Framework("--slime", "slime", "TESTED")}
ENVIRONMENTS = {"project": "true", "slime": 'mkdir -p "$ENVS/slime" && ls "$SLIME_ROOT"'}
LIMIT = 0.03 if "exec sleep" in open("../behavior").read() else 1
STEPS = (
    Step("unit", LIMIT, "echo $SEED >>../seeds; source ../behavior", Tier.RELEASE),
    Step("host", 1, 'ls "$ENVS/slime/" && bash tests/slow.sh', Tier.RELEASE),
    *(Step(f"long-{name}", 1, f"name={name}; echo $name >>../order; source ../behavior") for name in "ab"),
    Step("long-c", 1, "name=c; echo $name >>../order; source ../behavior", alone=True),
)
"""
LONG = "long-a", "long-b", "long-c"
NOT_RUN = dict.fromkeys(["unit", "host", *LONG], "not run")
PASSED = NOT_RUN | {"unit": "passed", "host": "passed"}
OTHER_COMMIT = NOT_RUN | {"unit": "other commit", "host": "other commit"}
RECORD, VERSION = "benchmarks/results/release.json", "plugins/megatron_rollout/version.py"


def commit(checkout, files):
    for name, text in files.items():
        (checkout / name).parent.mkdir(parents=True, exist_ok=True)
        (checkout / name).write_text(text)
    script = "git init -q && git add . && git -c user.name=test -c user.email=test@localhost commit -qm change"
    subprocess.run(script, shell=True, cwd=checkout, check=True)
    return verdicts.commit_of(checkout)


class Project:
    """A repository whose release 1.0 is recorded, and whose version is 2.0. Calling it runs `.ci/release`."""

    def __init__(self, directory):
        self.directory, self.repository = directory, directory / "repository"
        self.slime = "--slime", directory / "slime"
        modules = "release_check", "release_status", "release_steps", "verdicts", "step_runner"
        copied = [".gitignore", *(f"tests/release/{name}.py" for name in modules)]
        files = {name: (ROOT / name).read_text() for name in copied}
        tested = commit(directory / "slime", {"slime/train.py": "tested"})
        files["tests/release/release_steps.py"] += STEPS.replace("TESTED", tested)
        record = {"releases": {"1.0": self.commit(files | {"tests/slow.sh": ""})}, "last_release": [], "later": []}
        self.first = self.commit({RECORD: json.dumps(record), VERSION: 'RELEASE = "2.0"'})

    def commit(self, files=None):
        return commit(self.repository, files or {})

    def clone(self):
        """Go on in a clone without tags."""
        subprocess.run(["git", "clone", "-q", "--no-tags", self.repository, self.directory / "clone"], check=True)
        self.repository = self.directory / "clone"

    def start(self, *options, work="work"):
        command = [sys.executable, "-BS", "tests/release/release_check.py", "--work", self.directory / work, *options]
        return subprocess.Popen(command, cwd=self.repository, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)

    def __call__(self, *options, behavior="echo '== 3 passed in 1s =='"):
        (self.directory / "behavior").write_text(behavior)
        process = self.start(*options)
        self.output, errors = process.communicate(timeout=60)
        assert "Traceback" not in errors, errors
        if errors:
            return process.returncode, errors.splitlines()[-1]
        lines = re.findall(r"(?m)^(\S+) +(?:release|rotation) +([a-z]+(?: [a-z]+)*)", self.output)
        return process.returncode, dict(lines)

    def noted(self, name):
        """Return what the steps have appended to the file `seeds` or `order`."""
        return (self.directory / name).read_text().split() if (self.directory / name).exists() else []

    def release(self):
        assert self(*self.slime)[0] == self("--record")[0] == 0
        self.commit()


@pytest.fixture
def project(tmp_path):
    return Project(tmp_path)


def test_the_status_fails_until_the_release_tier_has_passed(project):
    assert project("--status") == (1, NOT_RUN)
    assert project() == (1, NOT_RUN | {"unit": "passed"}) and "host needs --slime" in project.output
    assert project(*project.slime) == project("--status") == (0, PASSED)
    assert len(project.noted("seeds")) == 1
    assert not subprocess.check_output(["git", "status", "-s"], cwd=project.repository)
    assert project("--only", "unit", "--again", behavior="false")[0] == 1
    assert project("--status") == (1, PASSED | {"unit": "failed"})


def test_a_release_keeps_its_pass_in_a_clone_without_tags_and_the_next_one_needs_its_own(project):
    project.release()
    later = project.commit({"README.md": "A broken command."})
    project.clone()
    assert project("--status") == (0, PASSED)
    assert f"Release 2.0 is the commit {project.first}, and it has passed." in project.output
    assert f"That says nothing about this checkout, {later}." in project.output
    assert project("--status", "--next") == (1, OTHER_COMMIT)
    status, error = project(*project.slime)
    assert status == 2 and "2.0 is released already; first raise RELEASE" in error


def test_a_failing_slow_test_fails_the_next_release_and_not_the_last(project):
    project.release()
    project.commit({"tests/slow.sh": "false"})
    assert project("--only", "host", *project.slime) == (1, {"host": "failed"})
    assert project("--status") == (0, PASSED) and "These steps have failed since: host." in project.output
    project.commit({VERSION: 'RELEASE = "3.0"'})
    assert project(*project.slime) == project("--status") == (1, PASSED | {"host": "failed"})
    assert project("--record")[0] == 1 and "no new release, because 1 steps still have to pass" in project.output
    assert list(json.loads((project.repository / RECORD).read_text())["releases"]) == ["1.0", "2.0"]


def test_an_unfinished_check_continues_in_another_clone(project):
    project()
    assert project("--record")[0] == 1
    project.commit()  # This commits only the record.
    project.clone()
    assert project(*project.slime) == (0, PASSED) and len(project.noted("seeds")) == 1
    assert project("--record")[0] == 0 and f"git tag v2.0 {project.first}" in project.output


def test_a_run_on_a_later_commit_leaves_a_commits_passes_alone(project):
    project(*project.slime)
    project.commit({"later": ""})
    project("--only", "unit", behavior="false")
    subprocess.run(["git", "checkout", "-q", project.first], cwd=project.repository, check=True)
    assert project("--status") == (0, PASSED)


def test_uncommitted_edits_end_a_pass_and_a_pass_with_them_holds_for_no_commit(project):
    project("--only", "unit")
    project("--only", "long-a", behavior="false")
    (project.repository / "untracked").touch()
    assert project("--status", "--only", "unit") == (1, {"unit": "other commit"})
    assert project("--only", "long-a") == (1, {"long-a": "uncommitted"})
    status, error = project()
    assert status == 2 and "uncommitted edits" in error
    (project.repository / "untracked").unlink()
    project.commit({"later": ""})
    assert project("--status", "--only", "long-a") == (1, {"long-a": "failed"})


def test_a_result_is_dropped_if_the_checkout_changes_meanwhile(project):
    status, error = project("--only", "unit", behavior="touch untracked")
    assert status == 1 and f"the checkout changed from {project.first} to {project.first}+edited while unit" in error
    assert project("--status") == (1, NOT_RUN)


def test_a_pass_of_the_rotation_lasts_until_it_predates_the_previous_release(project):
    project("--only", "long-a")
    project.commit({"second": ""})
    assert project("--rotate") == (0, dict.fromkeys(LONG, "passed")) and project.noted("order") == ["a", "b", "c"]
    project.release()
    project.commit({VERSION: 'RELEASE = "3.0"'})
    expected = {"long-a": "stale", "long-b": "passed", "long-c": "passed"}
    assert project("--status", "--rotate") == (1, expected)
    assert project(*project.slime) == (0, PASSED | expected)
    assert project("--rotate")[0] == 0 and project.noted("order")[3:] == ["a"]


def test_a_pass_on_a_commit_that_the_clone_lacks_is_stale(project):
    project("--only", "long-a")
    journal = project.repository / "runs/release-results.jsonl"
    journal.write_text(journal.read_text().replace(project.first, "123456789"))
    assert project("--status")[1]["long-a"] == "stale"
    journal.write_text(journal.read_text()[:-9])
    assert project("--status") == (1, f"error: line 1 of {journal} is no JSON; delete that line")


def test_a_failure_in_the_rotation_blocks_a_release_and_is_repeated_first(project):
    assert project("--rotate", "--minutes", "0")[0] == 1 and project.noted("order") == []
    project("--only", "long-b", behavior="false")
    project.commit({"a fix": ""})
    assert project(*project.slime) == (1, PASSED | {"long-b": "failed"})
    assert project("--rotate")[0] == project("--status")[0] == 0 and project.noted("order") == ["b", "b", "a", "c"]


def test_a_step_that_took_longer_than_the_time_left_does_not_begin(project):
    project("--only", "long-a")
    journal = project.repository / "runs/release-results.jsonl"
    journal.write_text(json.dumps(json.loads(journal.read_text()) | {"seconds": 700}) + "\n")
    project("--rotate", "--again", "--minutes", "10")
    assert project.noted("order") == ["a", "b", "c"]


def test_an_interrupted_check_keeps_its_results_and_continues(project):
    (project.directory / "behavior").write_text("[[ $name == a ]] || exec tail -f /dev/null")
    process = project.start("--rotate")
    wait_until(lambda: project.noted("order") == ["a", "b"], 60, 0.02)
    status, error = project("--rotate", behavior="exec tail -f /dev/null")
    assert status == 2 and "another process uses --work" in error
    process.send_signal(signal.SIGTERM)
    assert "the same command continues" in process.communicate(timeout=60)[1] and process.returncode == 130
    assert project("--rotate")[0] == 0 and project.noted("order") == ["a", "b", "b", "c"]


def test_two_processes_share_the_steps_and_one_that_needs_the_machine_runs_alone(project):
    """The steps a and b wait for each other, and b ends well after a."""
    behavior = """until grep -q a ../order && grep -q b ../order; do sleep 0.02; done
        [[ $name != b ]] || sleep 0.5; echo end-$name >>../order"""
    (project.directory / "behavior").write_text(behavior)
    for process in [project.start("--rotate", work=work) for work in ("one", "two")]:
        process.communicate(timeout=90)
    order = project.noted("order")
    assert sorted(order[:4]) == ["a", "b", "end-a", "end-b"] and order[4:] == ["c", "end-c"]
    assert project("--status", "--rotate")[0] == 0


def test_a_pass_with_another_commit_of_a_framework_does_not_count(project, tmp_path):
    other = 1, PASSED | {"host": "other framework"}
    commit(tmp_path / "slime", {"slime/train.py": "newer"})
    assert project(*project.slime) == (0, PASSED)
    assert project("--status") == other, "that is not the tested commit"
    (tmp_path / "slime/slime/train.py").write_text("edited")
    assert project("--status", *project.slime) == other
    assert project(*project.slime) == (1, PASSED | {"host": "uncommitted"})


@pytest.mark.parametrize("folder", ["empty", "missing", "other", "slime/slime"])
def test_a_folder_that_is_no_checkout_is_an_error(project, tmp_path, folder):
    (tmp_path / "empty").mkdir()
    commit(tmp_path / "other", {"miles/train.py": ""})
    status, error = project("--slime", tmp_path / folder)
    assert status == 2 and f"--slime {tmp_path / folder} is no git checkout of slime" in error


def test_a_failed_seed_is_repeated_first_until_it_passes(project):
    project("--only", "unit", behavior="false")
    (failed,) = project.noted("seeds")
    project.commit({"no fix": ""})
    assert project("--only", "unit", behavior=f"[[ $SEED != {failed} ]]") == (1, {"unit": "failed"})
    project.commit({"a fix": ""})
    assert project("--only", "unit") == (0, {"unit": "passed"})
    *repeated, new = project.noted("seeds")
    project("--record")
    assert repeated == [failed] * 3 and json.loads((project.repository / RECORD).read_text())["later"][-1][
        "seed"
    ] == int(new)


def test_a_step_that_no_longer_takes_a_seed_runs_once_after_a_failure():
    assert len(verdicts.seeds_after(release_steps.Step("step", 1, "true"), {"status": "failed", "seed": 1})) == 1


def test_the_check_expects_the_commits_that_the_launchers_call_tested():
    for framework in release_steps.CHECKOUTS.values():
        places = f"trainer_hooks/{framework.package}.py", f"tests/clients/test_{framework.package}.py"
        assert framework.tested in next(ROOT / one for one in places if (ROOT / one).exists()).read_text()


def test_a_pass_after_a_failure_is_no_pass(project):
    assert project("--only", "unit", behavior="false") == (1, {"unit": "failed"})
    assert project("--only", "unit") == (1, {"unit": "failed"})
    for _ in range(2):
        assert project("--only", "unit", "--again") == (1, {"unit": "passed on retry"})


@pytest.mark.parametrize(
    ("behavior", "standing"),
    [
        ("echo '2 passed, 1 skipped in 1s'", "partly skipped"),
        ("echo '2 passed, 1 skipped in 1s'; seq 100", "partly skipped"),
        pytest.param("exec sleep 60", "out of time", marks=pytest.mark.e2e),
    ],
)
def test_a_skip_or_a_timeout_is_no_pass(project, behavior, standing):
    assert project("--only", "unit", behavior=behavior) == (1, {"unit": standing})
