"""Count what `--run-dir DIR --dry-run` plans for the example scripts of an RL framework, through the stubs of scripts.py.

DIR/bin/python tests/hosts/support/script_plans.py CHECKOUT [NAME ...] [--num-trainer-cells N]

DIR is an environment from make_env.sh. With names, it counts only the scripts whose path contains one.
"""

import argparse
import contextlib
import functools
import io
import re
import sys
import tempfile
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

HERE = Path(__file__).parent
if __name__ == "__main__":
    sys.path[:0] = [str(HERE), str(HERE.parents[2] / "plugins"), str(HERE.parents[2]), sys.argv[1]]

import ray  # noqa: E402
import scripts  # noqa: E402

from megatron_rollout.config.flags import ConfigError  # noqa: E402


@dataclass
class ScriptPlan:
    """A script has the `rows` of its plan, the launcher's `refusal`, or another `error`.

    Attributes:
        is_parsed_alone: After an error, whether the stubs can parse the script without our options.
    """

    script: str
    rows: dict[str, str] = field(default_factory=dict)
    refusal: str = ""
    error: str = ""
    is_parsed_alone: bool = False

    @property
    def trains(self):
        return self.rows.get("Trains", "nothing") != "nothing"


def plan_of(path, words, checkout, cells=None):
    """Return a script's plan. This modifies the process, so call it through `scripts.alone`."""
    plan = ScriptPlan(str(path.relative_to(checkout)))
    with tempfile.TemporaryDirectory() as directory, contextlib.redirect_stdout(io.StringIO()) as printed:
        run, alone = Path(directory, "run"), None
        try:
            options, model = scripts.read_script(path, words, checkout, Path(directory))
            alone = Path(directory, "alone")
            more = f"--num-trainer-cells {cells}" if cells else ""
            scripts.parse(options, model, Path(directory), f"--run-dir {run} --dry-run {more}")
        except ConfigError as error:
            plan.refusal = str(error)
        except (Exception, SystemExit) as error:  # Scripts and the framework's parser may raise anything.
            _, has_plan, text = printed.getvalue().partition("The plan of this launch")
            if has_plan and isinstance(error, SystemExit) and error.code == 0:
                lines = text.replace(str(run), "DIR").splitlines()
                assert len(lines) <= 20 and not run.exists() and not ray.is_initialized()
                plan.rows = {title.strip(): rest.strip() for title, _, rest in (x.partition(":") for x in lines[1:])}
                return plan
            plan.error = f"{type(error).__name__}: {error}"
            if alone is not None:
                with contextlib.suppress(Exception, SystemExit):
                    alone.mkdir()
                    plan.is_parsed_alone = bool(scripts.parse(options, model, alone, ""))
    return plan


def _kind(text):
    """Return a row's text without the details of one script."""
    return re.sub(r"[\d,]+ (rollout|GB|character)s?", r"N \1s", re.split(r"\. |: --|read: ", text)[0])


if __name__ == "__main__":
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("checkout", type=Path)
    parser.add_argument("names", nargs="*")
    parser.add_argument("--num-trainer-cells", type=int)
    given = parser.parse_args()
    plan_with_cells = functools.partial(plan_of, cells=given.num_trainer_cells)
    plans = list(scripts.examples(given.checkout.resolve(), plan_with_cells, given.names))
    print(f"{sum(bool(plan.rows) for plan in plans)} of {len(plans)} scripts get a plan.")
    for title in ("Saves", "Recovery saves", "Lean steps", "Low-memory logprobs", "Routing", "Offload buffer"):
        for text, count in Counter(_kind(plan.rows[title]) for plan in plans if title in plan.rows).most_common():
            print(f"{count:4} {title}: {text}")
    for plan in plans:
        if not plan.rows:
            kind = "refused" if plan.refusal else "failed" if plan.is_parsed_alone else "not parsed by the stubs"
            print(f"{plan.script} is {kind}: {(plan.refusal or plan.error)[:200]!r}")
