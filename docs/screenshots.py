"""Write a screenshot of the dashboard for the manual. This needs Chromium.

    python docs/screenshots.py built-in [RUN]   # dashboard.png: the built-in trainer, with a killed cell
    python docs/screenshots.py slime [RUN]      # dashboard_slime.png: slime, with a killed cell and a killed server

Without the directory of a finished RUN, the script makes that run first. For slime, set SLIME_PYTHON to the Python of an
environment from tests/hosts/make_env.sh. Leave the cores idle, because the picture shows the run's times.
"""

import argparse
import io
import os
import subprocess
import sys
import tempfile
from contextlib import closing
from pathlib import Path

from PIL import Image

from tests.browser.chromium import CHROMIUM, MISSING, Browser, served

DOCS = Path(__file__).resolve().parent
KILL = """--rollout-backend megatron --use-fault-tolerance
    --enable-fault-injection --inject-fault before_vote:SIGKILL:trainer:1@10"""
#: The README's picture must fit on a screen, so it has three of the curves, the failure without its log's path, and
#: the timeline around it.
SHOW_FAILURE = """
failures.at(-1).e.detail = failures.at(-1).e.detail.replace(/ \\[.*]/, "");
chooseFailure(failures.at(-1));
const shown = ["rollout/reward", "perf/goodput", "perf/live_trainer_cells"];
for (const {box, metric} of charts) if (!shown.includes(metric)) box.style.display = "none";
for (const part of ["about-samples", "about-places", "about-shares", "about-events", "pointed"])
  id(part).style.display = "none";
"""
SHOW_PHASES = """
for (const {e} of failures) e.detail = e.detail?.replace(/ \\[.*]/, "");
chooseFailure(failures[0]);
for (const part of ["about-samples", "about-events"]) id(part).style.display = "none";
"""


def run_built_in(work: Path) -> Path:
    run = work / "kill"
    subprocess.run([sys.executable, "-m", "trainer_hooks.trainer", *KILL.split(), "--output-dir", run], check=True)
    return run


def run_slime(work: Path) -> Path:
    script = DOCS.parent / "tests/hosts/support/write_pictured_run.py"
    subprocess.run([os.environ["SLIME_PYTHON"], script, work], check=True)
    return work / "slime-run"


def screenshot(run: Path, script: str, picture: Path) -> None:
    """Save the dashboard of `run` as it looks after `script` has run in the loaded page."""
    with served(run) as server, closing(Browser()) as browser:
        browser.open(server.url)
        browser.wait("!isAuditBehind()")
        browser.refresh()
        browser.run(f"{script}; document.querySelector('main').style.paddingBottom = '1rem'")
        image = Image.open(io.BytesIO(browser.screenshot())).convert("RGB")
    image.quantize(method=Image.Quantize.MAXCOVERAGE).save(picture, optimize=True)


PICTURES = {
    "built-in": ("dashboard.png", run_built_in, SHOW_FAILURE),
    "slime": ("dashboard_slime.png", run_slime, SHOW_PHASES),
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("picture", choices=PICTURES)
    parser.add_argument("run", type=Path, nargs="?", metavar="RUN")
    args = parser.parse_args()
    name, make_run, script = PICTURES[args.picture]
    if CHROMIUM is None:
        parser.error(MISSING)
    if make_run is run_slime and not (args.run or "SLIME_PYTHON" in os.environ):
        parser.error("give RUN, or set SLIME_PYTHON")
    with tempfile.TemporaryDirectory() as work:
        screenshot(args.run or make_run(Path(work)), script, DOCS / name)


if __name__ == "__main__":
    main()
