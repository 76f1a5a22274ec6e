"""The file that a user sends. It is complete after each case, so an interruption loses only the running ones."""

import threading
from dataclasses import dataclass, field

from benchmarks.result_file import commit, machine, write_json


@dataclass
class Outcome:
    """What a case has measured, and what was wrong. `not_run` says why this machine cannot run it."""

    figures: dict = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)
    not_run: str = ""

    @property
    def verdict(self):
        return f"not run: {self.not_run}" if self.not_run else "failed" if self.problems else "passed"


class ResultFile:
    def __init__(self, path, image, names):
        self.path = path
        self._about = {"rehearsal": not image.gpus, "commit": commit(), "machine": machine()}
        self._about["versions"] = image.versions()
        self._cases = {name: {"verdict": "unfinished"} for name in names}
        self._lock = threading.Lock()
        self._is_open = True
        path.parent.mkdir(parents=True, exist_ok=True)
        self._write()

    def add(self, name, outcome):
        """Store and return the outcome of a case. Any thread may call this."""
        with self._lock:
            if self._is_open:
                self._cases[name] = {"verdict": outcome.verdict, "problems": outcome.problems, **outcome.figures}
                self._write()
                print("\n  ".join([f"{name}: {outcome.verdict}", *outcome.problems]), flush=True)
        return outcome

    def close(self):
        """Leave the remaining cases unfinished, so that an interruption does not count as their failure."""
        with self._lock:
            self._is_open = False

    def _write(self):
        verdicts = [case["verdict"] for case in self._cases.values()]
        counts = {verdict: verdicts.count(verdict) for verdict in ("passed", "failed", "unfinished")}
        write_json(self.path, counts | self._about | {"cases": self._cases})
