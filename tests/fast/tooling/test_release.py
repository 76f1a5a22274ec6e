""".ci/release runs its tiers, counts only clean passes, and says what blocks a release."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
sys.path.insert(0, str(ROOT / "tests/release"))

import release_steps  # noqa: E402
import run_gpu  # noqa: E402
import verdicts  # noqa: E402

# The check kills all descendants of its process after a step, so it gets a process of its own, in a small repository.
STEPS = """
CHECKOUTS = {"SLIME_ROOT": Framework("--slime", "slime", "TESTED")}
ENVIRONMENTS = {"project": "true", "slime": 'mkdir -p "$ENVS/slime" && ls "$SLIME_ROOT"'}
LIMIT = 0.03 if "sleep" in open("../behavior").read() else 1
STEPS = (
    Step("unit", LIMIT, "echo $SEED >>../seeds; source ../behavior", Tier.RELEASE),
    Step("host", 1, 'ls "$ENVS/slime/"', Tier.RELEASE),
    *(Step(f"long-{name}", 1, f"echo {name} >>../order; source ../behavior") for name in "abc"),
)
"""
NOT_RUN = dict.fromkeys(["unit", "host", "long-a", "long-b", "long-c"], "not run")
PASSED = NOT_RUN | {"unit": "passed", "host": "passed"}


def commit(checkout, text):
    (checkout / "slime").mkdir(parents=True, exist_ok=True)
    (checkout / "slime/train.py").write_text(text)
    for words in ("init -q", "add .", "-c user.name=test -c user.email=test@localhost commit -qm change"):
        subprocess.run(["git", *words.split()], cwd=checkout, check=True)
    return verdicts.commit_of(checkout)


def record(tmp_path):
    return json.loads((tmp_path / "repository/benchmarks/results/release.json").read_text())


@pytest.fixture
def release(tmp_path):
    repository = tmp_path / "repository"
    copied = [f"tests/release/{name}.py" for name in ("release_check", "release_steps", "verdicts", "step_runner")]
    files = {name: (ROOT / name).read_text() for name in (*copied, ".gitignore")}
    files["tests/release/release_steps.py"] += STEPS.replace("TESTED", commit(tmp_path / "slime", "tested"))
    files["benchmarks/results/a"] = files["plugins/engine.py"] = ""
    for name, text in files.items():
        (repository / name).parent.mkdir(parents=True, exist_ok=True)
        (repository / name).write_text(text)
    commit(repository, "first")

    def release(*options, behavior="echo '== 3 passed in 1s =='"):
        (tmp_path / "behavior").write_text(behavior)
        command = [sys.executable, "-BS", "tests/release/release_check.py", "--work", tmp_path / "work", *options]
        done = subprocess.run(command, cwd=repository, capture_output=True, text=True, timeout=60)
        if done.returncode == 2:
            return 2, done.stderr.splitlines()[-1]
        assert "Traceback" not in done.stderr, done.stderr
        release.output = done.stdout
        return done.returncode, dict(re.findall(r"(?m)^(\S+) +(?:release|rotation) +([a-z]+(?: [a-z]+)*)", done.stdout))

    return release


def test_the_status_fails_until_the_release_tier_has_passed(release, tmp_path):
    assert release("--status") == (1, NOT_RUN)
    assert release() == (1, NOT_RUN | {"unit": "passed"}), "the checkout is missing"
    assert release("--slime", tmp_path / "slime") == release("--status") == (0, PASSED)
    assert release("--only", "unit", "--again", behavior="false")[0] == 1
    assert release("--status") == (1, PASSED | {"unit": "failed"})


def write(tmp_path, name, text):
    (tmp_path / "repository" / name).parent.mkdir(parents=True, exist_ok=True)
    (tmp_path / "repository" / name).write_text(text)
    commit(tmp_path / "repository", name)


def with_changed_source(output):
    return re.findall(r"(?m)^(\S+) .* source changed ", output)


@pytest.mark.parametrize("name", ["plugins/engine.py", "trainer_hooks/new.py", "pyproject.toml", "install.py"])
def test_the_status_fails_after_a_change_of_the_source_until_the_tier_has_run_again(release, tmp_path, name):
    assert release("--slime", tmp_path / "slime") == (0, PASSED)
    write(tmp_path, name, "raise SystemExit")
    assert release("--status") == (1, PASSED) and with_changed_source(release.output) == ["unit", "host"]
    assert release("--slime", tmp_path / "slime") == release("--status") == (0, PASSED)
    assert with_changed_source(release.output) == []


def test_a_change_of_tests_or_docs_keeps_a_pass_and_repeats_nothing(release, tmp_path):
    release("--slime", tmp_path / "slime")
    write(tmp_path, "tests/test_new.py", "")
    write(tmp_path, "README.md", "")
    assert release("--slime", tmp_path / "slime") == (0, PASSED) and release.output.count(" same source ") == 2
    assert len((tmp_path / "seeds").read_text().split()) == 1
    release("--again")
    assert len((tmp_path / "seeds").read_text().split()) == 2


@pytest.mark.parametrize("name", ["plugins/engine.py", "plugins/untracked.py"])
def test_uncommitted_source_ends_a_pass_and_a_pass_with_it_holds_for_no_commit(release, tmp_path, name):
    release("--only", "unit")
    (tmp_path / "repository" / name).write_text("edited")
    assert release("--status", "--only", "unit") == (1, {"unit": "passed"})
    release("--only", "unit")
    subprocess.run(
        "git checkout -q plugins && git clean -qf plugins", shell=True, cwd=tmp_path / "repository", check=True
    )
    assert release("--status", "--only", "unit") == (1, {"unit": "passed"})


def test_a_pass_at_a_commit_that_the_clone_lacks_does_not_count(release, tmp_path):
    release("--only", "unit")
    unknown = record(tmp_path)["unit"] | {"commit": "123456789"}
    (tmp_path / "repository/benchmarks/results/release.json").write_text(json.dumps({"unit": unknown}))
    assert release("--status", "--only", "unit") == (1, {"unit": "passed"})


def test_the_rotation_shows_a_change_of_the_source_and_blocks_only_with_a_failure(release, tmp_path):
    release("--only", "long-a")
    write(tmp_path, "plugins/engine.py", "second")
    assert release("--status", "--rotate") == (0, {"long-a": "passed", "long-b": "not run", "long-c": "not run"})
    assert with_changed_source(release.output) == ["long-a"]
    release("--only", "long-b", behavior="false")
    write(tmp_path, "plugins/engine.py", "third")
    assert release("--status", "--rotate") == (1, {"long-a": "passed", "long-b": "failed", "long-c": "not run"})


def test_a_verdict_has_its_commit_and_age_and_only_another_commit_repeats_it(release, tmp_path):
    repository = tmp_path / "repository"
    first = verdicts.commit_of(repository)
    release("--only", "unit")
    commit(repository, "first")  # This commits only the record.
    release("--only", "unit")
    assert len((tmp_path / "seeds").read_text().split()) == 1
    second = commit(repository, "second")
    assert release("--status", "--only", "unit") == (0, {"unit": "passed"})
    assert f"{first}, 0.0 days and 1 commits ago  3 passed" in release.output
    release("--only", "unit")
    assert record(tmp_path)["unit"]["commit"] == second
    (repository / "new").write_text("untracked")
    release("--only", "unit")
    assert record(tmp_path)["unit"]["commit"] == f"{second}+edited"
    assert record(tmp_path)["unit"]["seed"] == int((tmp_path / "seeds").read_text().split()[2])


def test_rotation_takes_the_oldest_verdict_first_and_its_failures_block_a_release(release, tmp_path):
    release("--slime", tmp_path / "slime")
    release("--only", "long-a", "long-b")
    aged = record(tmp_path)
    aged["long-b"]["time"] = "2020-01-01T00:00:00+00:00"
    (tmp_path / "repository/benchmarks/results/release.json").write_text(json.dumps(aged))
    commit(tmp_path / "repository", "second")
    (tmp_path / "order").unlink()
    assert release("--rotate", "--minutes", "0")[0] == 0 and not (tmp_path / "order").exists()
    assert release("--rotate", behavior="[[ $(tail -1 ../order) != b ]]")[0] == 1
    assert (tmp_path / "order").read_text().split() == ["c", "b", "a"]
    assert release("--status") == (1, dict.fromkeys(PASSED, "passed") | {"long-b": "failed"})
    commit(tmp_path / "repository", "a fix")
    assert release("--only", "long-b")[0] == release("--status")[0] == 0


def test_a_pass_with_another_commit_of_a_framework_does_not_count(release, tmp_path):
    slime = "--slime", tmp_path / "slime"
    other = 1, PASSED | {"host": "other framework"}
    assert release(*slime)[0] == 0
    (tmp_path / "slime/slime/train.py").write_text("edited")
    assert release("--status", *slime) == other
    newer = commit(tmp_path / "slime", "newer")
    assert release("--status", *slime) == other
    assert release(*slime)[0] == 0
    assert record(tmp_path)["host"]["frameworks"] == {"SLIME_ROOT": newer}
    assert release("--status") == other, "that is not the tested commit"


@pytest.mark.parametrize("folder", ["empty", "missing", "other", "slime/slime"])
def test_a_folder_that_is_no_checkout_is_an_error(release, tmp_path, folder):
    (tmp_path / "empty").mkdir()
    commit(tmp_path / "other", "")
    (tmp_path / "other/slime").rename(tmp_path / "other/miles")
    status, error = release("--slime", tmp_path / folder)
    assert status == 2 and f"--slime {tmp_path / folder} is no git checkout of slime" in error


def test_a_failed_seed_is_repeated_first_until_it_passes(release, tmp_path):
    release("--only", "unit", behavior="false")
    failed = record(tmp_path)["unit"]["seed"]
    commit(tmp_path / "repository", "no fix")
    assert release("--only", "unit", behavior=f"[[ $SEED != {failed} ]]") == (1, {"unit": "failed"})
    commit(tmp_path / "repository", "a fix")
    assert release("--only", "unit") == (0, {"unit": "passed"})
    *repeated, new = map(int, (tmp_path / "seeds").read_text().split())
    assert repeated == [failed] * 3 and record(tmp_path)["unit"]["seed"] == new


def test_a_step_that_no_longer_takes_a_seed_runs_once_after_a_failure(release, tmp_path):
    release("--only", "long-a", behavior="false")
    failed = record(tmp_path)["long-a"] | {"seed": 1}
    (tmp_path / "repository/benchmarks/results/release.json").write_text(json.dumps({"long-a": failed}))
    commit(tmp_path / "repository", "a fix")
    release("--only", "long-a", "--again")
    assert (tmp_path / "order").read_text().split() == ["a", "a"]


def test_the_check_expects_the_commits_that_the_launchers_call_tested():
    for framework in release_steps.CHECKOUTS.values():
        places = f"trainer_hooks/{framework.package}.py", f"tests/clients/test_{framework.package}.py"
        assert framework.tested in next(ROOT / one for one in places if (ROOT / one).exists()).read_text()


@pytest.mark.e2e
def test_a_pass_after_a_failure_is_no_pass(release):
    assert release("--only", "unit", behavior="false") == (1, {"unit": "failed"})
    assert release("--only", "unit") == (1, {"unit": "failed"})
    for _ in range(2):
        assert release("--only", "unit", "--again") == (1, {"unit": "passed on retry"})


@pytest.mark.parametrize(
    ("behavior", "verdict"),
    [
        ("echo '2 passed, 1 skipped in 1s'", "partly skipped"),
        ("echo '2 passed, 1 skipped in 1s'; seq 100", "partly skipped"),
        pytest.param("exec sleep 60", "out of time", marks=pytest.mark.e2e),
    ],
)
def test_a_skip_or_a_timeout_is_no_pass(release, behavior, verdict):
    assert release("--only", "unit", behavior=behavior) == (1, {"unit": verdict})


def test_ci_runs_the_tested_slime_and_leaves_out_only_files_that_exist():
    assert f"slime_commit={release_steps.CHECKOUTS['SLIME_ROOT'].tested}" in (ROOT / ".ci/run").read_text()
    names = (ROOT / "tests/hosts/miles_rl_release.txt").read_text().split()
    assert names and [name for name in names if not (ROOT / name).exists()] == []


def test_every_test_that_ci_may_skip_is_in_the_release_tier():
    skips = re.compile(r"pytest\.(mark\.skipif|skip)\(")
    files = [path for path in ROOT.glob("tests/fast/**/test_*.py") if skips.search(path.read_text())]
    commands = "".join(step.command for step in release_steps.STEPS if step.tier is release_steps.Tier.RELEASE)
    assert files and [path.name for path in files if str(path.relative_to(ROOT)) not in commands] == []


@pytest.mark.parametrize("name", ["slime", "miles"])
def test_the_parts_of_the_frameworks_tests_have_each_file_once(name):
    steps = [step for step in release_steps.STEPS if step.name.startswith(f"{name}-shared-")]
    script = "echo " + " ".join(step.command.partition(" -m pytest ")[2] for step in steps)
    found = subprocess.check_output(["bash", "-c", script], cwd=ROOT, text=True, timeout=60).split()
    expected = [path for path in ROOT.glob("tests/hosts/**/test_*.py") if "slime_only" not in path.parts]
    assert sorted(ROOT / path for path in found) == sorted(expected)


def words_of_all_steps():
    commands = [step.command for step in release_steps.STEPS]
    commands += [f"{step.command} {step.quick}" for step in run_gpu.STEPS]
    return set(" ".join(commands).split())


def file_of(word):
    """Return the file that a word of a command names as a path or as a module, or None."""
    if word.startswith("benchmarks."):
        return ROOT / f"{word.replace('.', '/')}.py"
    return ROOT / word.split("::")[0] if re.fullmatch(r"(benchmarks|docs|tests)/[\w./:]+", word) else None


def test_every_benchmark_and_recipe_is_a_step_here_or_on_a_gpu():
    patterns = "benchmarks/**/bench_*.py", "tests/release/bench_*.py", "docs/recipes/sums*.py"
    scripts = {path for pattern in patterns for path in ROOT.glob(pattern)}
    assert scripts - set(map(file_of, words_of_all_steps())) == set()


def test_every_file_that_a_step_names_exists():
    files = set(map(file_of, words_of_all_steps())) - {None}
    assert len(files) > 50 and [path for path in files if not path.exists()] == []
