"""The manual agrees with the source tree."""

import re
import runpy
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
PAGES = [ROOT / "README.md", ROOT / "benchmarks/README.md", *sorted((ROOT / "docs").rglob("*.md"))]
CHANGELOG = ROOT / "CHANGELOG.md"
USER_PAGES = [ROOT / "README.md", CHANGELOG, *sorted(ROOT.glob("docs/*.md"))]
#: The limit by `wc -w`.
USER_WORDS = 10_000


def prose(page):
    return re.sub(r"(?s)```.*?```", "", page.read_text())


def anchors(page):
    titles = re.findall(r"(?m)^#+ (.*)", prose(page))
    return {re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-") for title in titles}


def test_generated_pages_are_up_to_date():
    pages = runpy.run_path(str(ROOT / "docs/generate.py"))["pages"]()
    assert [path.name for path, text in pages.items() if path.read_text() != text] == [], "run python docs/generate.py"


def words(pages):
    return sum(len(page.read_text().split()) for page in pages)


def test_the_user_pages_stay_within_their_word_limit():
    assert words(USER_PAGES) <= USER_WORDS, "move rules to the reference, and figures to benchmarks/README.md"


def test_user_pages_name_no_commit_but_those_of_the_tested_frameworks():
    hashes = re.compile(r"\b(?=[a-f]*\d)(?=\d*[a-f])[0-9a-f]{7,40}\b")
    named = {commit for page in USER_PAGES for commit in hashes.findall(page.read_text())}
    launchers = "".join(path.read_text() for path in ROOT.glob("trainer_hooks/frameworks/*/adapter.py"))
    assert [commit for commit in named if commit not in launchers] == []


def test_troubleshoot_explains_every_cause_of_death():
    causes = runpy.run_path(str(ROOT / "docs/death_causes.py"))
    assert list(causes["OF_CELLS"]) == list(causes["DeathKind"])
    source = "".join(path.read_text() for path in (ROOT / "trainer_hooks").rglob("*.py"))
    assert [phrase for phrase in causes["OF_SERVERS"] if phrase not in source] == []


def test_every_page_can_be_reached_from_the_readme():
    reached = [ROOT / "README.md"]
    for page in reached:
        linked = {(page.parent / path).resolve() for path in re.findall(r"\]\(([\w./]+\.md)", prose(page))}
        reached += sorted(linked - set(reached))
    assert [page for page in PAGES if page not in reached] == []


def test_links_resolve():
    broken = []
    for page in (*PAGES, CHANGELOG):
        for path, anchor in re.findall(r"\]\((?!https?:)([^)#]*)#?([^)]*)\)", prose(page)):
            target = page.parent / path if path else page
            if not target.exists() or (anchor and anchor not in anchors(target)):
                broken.append(f"{page.name}: {path}#{anchor}")
    assert broken == []


def test_pages_named_in_the_source_exist():
    sources = [ROOT / "install.py", ROOT / "pyproject.toml"]
    for folder in ("plugins", "trainer_hooks", "benchmarks", "tests"):
        sources += (ROOT / folder).rglob("*.py")
    links = {link for path in sources for link in re.findall(r"\b(docs/[a-z_/]+\.md)#?([\w-]*)", path.read_text())}
    assert links
    assert [page for page, _ in links if not (ROOT / page).exists()] == []
    assert [(page, anchor) for page, anchor in links if anchor and anchor not in anchors(ROOT / page)] == []


def test_every_benchmark_is_in_the_index_or_used_by_one():
    scripts = [path for path in (ROOT / "benchmarks").rglob("*.py") if path.stem not in ("__init__", "sitecustomize")]
    index = (ROOT / "benchmarks/README.md").read_text()
    sources = "".join(path.read_text() for path in scripts)
    used = re.findall(r"\w+", " ".join(re.findall(r"(?m)^ *from benchmarks.*|\"benchmarks[./][\w./]+", sources)))
    assert [path.name for path in scripts if path.name not in index and path.stem not in used] == []


def test_the_index_of_benchmarks_names_only_scripts_that_exist():
    named = re.findall(r"`([\w/]+\.py)`", (ROOT / "benchmarks/README.md").read_text())
    assert (
        named
        and [name for name in named if not (ROOT / "benchmarks" / name).exists() and not (ROOT / name).exists()] == []
    )


def test_modules_of_benchmarks_that_are_imported_or_run_exist():
    files = [*PAGES, *(ROOT / "benchmarks").rglob("*.py"), *(ROOT / "tests/release").glob("*.py")]
    named = {name for path in files for name in re.findall(r"\bbenchmarks(?:\.\w+){1,2}", path.read_text())}
    paths = [ROOT / name.replace(".", "/") for name in named]
    assert paths and [path for path in paths if not path.is_dir() and not path.with_suffix(".py").exists()] == []


def test_source_files_named_in_the_design_pages_exist():
    roots = (ROOT, ROOT / "plugins", ROOT / "plugins/megatron_rollout", ROOT / "trainer_hooks")
    text = "".join(prose(page) for page in PAGES if page.parent.name == "design")
    paths = re.findall(r"`([\w/]+(?:\.py|/))`", text)
    assert paths and [path for path in paths if not any((root / path).exists() for root in roots)] == []


def test_source_files_named_in_docstrings_and_comments_exist():
    """A name may be any tail of a path."""
    sources = [path for folder in ("plugins", "trainer_hooks") for path in (ROOT / folder).rglob("*.py")]
    other_files = [path for folder in ("benchmarks", "docs", "tests") for path in (ROOT / folder).rglob("*.py")]
    paths = [str(path) for path in (*sources, *other_files, *ROOT.glob("*.py"))]
    framework_scripts = ("train.py", "train_async.py")
    mentions = [
        (source.name, name)
        for source in sources
        for name in re.findall(r"`([\w/]+\.py)`", source.read_text())
        if name not in framework_scripts
    ]
    missing = [(source, name) for source, name in mentions if not any(path.endswith(f"/{name}") for path in paths)]
    assert mentions and missing == []


def test_tests_and_benchmarks_named_in_the_manual_exist():
    # The script tables name the frameworks' files.
    text = "".join(page.read_text() for page in PAGES if not page.name.startswith("scripts_"))
    paths = re.findall(r"(?<![\w/.-])(?:tests|benchmarks)/[\w./-]*\w", text)
    assert paths and [path for path in paths if not (ROOT / path).exists()] == []
