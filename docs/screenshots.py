"""Write a screenshot of the dashboard for the manual. This needs Chromium.

    python docs/screenshots.py built-in [RUN]   # dashboard.png: the built-in trainer, with a killed cell
    python docs/screenshots.py slime [RUN]      # dashboard_slime.png: the live run of the trial

Without the directory of a finished RUN, the script makes that run first. For slime, set SLIME_PYTHON to the Python of an
environment from tests/hosts/make_env.sh. Leave the cores idle, because the picture shows the run's times.
"""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from PIL import Image, ImageChops
from starlette.applications import Starlette
from starlette.responses import HTMLResponse
from starlette.routing import Route

from megatron_rollout.distributed.ports import bind_socket
from megatron_rollout.http.app import serve
from trainer_hooks.view import dashboard

DOCS = Path(__file__).resolve().parent
KILL = """--rollout-backend megatron --use-fault-tolerance
    --enable-fault-injection --inject-fault before_vote:SIGKILL:trainer:1@10"""
WIDTH, MARGIN = 1440, 20
#: The README's picture must fit on a screen, so it has three of the curves, the failure without its log's path, and
#: the timeline around it.
SHOW_FAILURE = """
choose(last(failures));
const shown = ["rollout/reward", "perf/goodput", "perf/live_trainer_cells"];
for (const {box, metric} of charts) box.hidden = !shown.includes(metric);
for (const section of [id("about-samples"), id("about-places"), id("events").parentNode]) section.style.display = "none";
for (const cause of document.querySelectorAll(".cause")) cause.textContent = cause.textContent.replace(/ \\[.*]/, "");
showCurves();
scrollTo(0, 0);
"""
SHOW_PHASES = 'id("events").parentNode.style.display = "none";'


def run_built_in(work: Path) -> Path:
    run = work / "kill"
    subprocess.run([sys.executable, "-m", "trainer_hooks.trainer", *KILL.split(), "--output-dir", run], check=True)
    return run


def run_slime(work: Path) -> Path:
    test = ["tests/hosts/test_trial.py", "-m", "slow", "-k", "training_loop", "--basetemp", str(work / "test")]
    subprocess.run([os.environ["SLIME_PYTHON"], "-m", "pytest", *test], cwd=DOCS.parent, check=True)
    return work / "test/trial0/trial/live"


def screenshot(run: Path, script: str, picture: Path, work: Path) -> None:
    """Save the dashboard of `run` as it looks after `script` has run in the loaded page."""
    page = Path(dashboard.__file__).with_name("page.html").read_text()
    page = page.replace("</body>", f"<script>setTimeout(() => {{ {script} }}, 1500)</script></body>")
    app = Starlette(routes=[Route("/picture", lambda request: HTMLResponse(page)), *dashboard.routes(run)])
    server = serve(app, bind_socket("127.0.0.1", 0))
    disabled = ["background-networking", "component-update", "sync", "gpu", "quic"]
    browser = ["chromium", "--headless", "--no-first-run", "--hide-scrollbars", *(f"--disable-{x}" for x in disabled)]
    browser += ["--no-sandbox"] * (os.geteuid() == 0)  # The browser does not start as root without this.
    browser += [f"--user-data-dir={work}/profile", "--virtual-time-budget=4000", f"--window-size={WIDTH},3000"]
    try:
        command = [*browser, f"--screenshot={work}/page.png", f"{server.url}/picture"]
        subprocess.run(command, check=True, timeout=300, stderr=subprocess.DEVNULL)
    finally:
        server.stop()
    image = Image.open(work / "page.png").convert("RGB")
    *_, bottom = ImageChops.difference(image, Image.new("RGB", image.size, image.getpixel((0, 0)))).getbbox()
    image.crop((0, 0, WIDTH, bottom + MARGIN)).quantize(method=Image.Quantize.MAXCOVERAGE).save(picture, optimize=True)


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
    if shutil.which("chromium") is None:
        parser.error("chromium is not on the PATH; on Debian, run apt-get install chromium")
    if make_run is run_slime and not (args.run or "SLIME_PYTHON" in os.environ):
        parser.error("give RUN, or set SLIME_PYTHON")
    with tempfile.TemporaryDirectory() as work:
        screenshot(args.run or make_run(Path(work)), script, DOCS / name, Path(work))


if __name__ == "__main__":
    main()
