"""`.ci/run` fails if a part fails in either of its two processes."""

import re
import subprocess
from pathlib import Path

import pytest

SCRIPT = (Path(__file__).parents[3] / ".ci/run").read_text()
#: Both processes run this in place of their parts. Its process substitution changes `$!`.
TAKE_PARTS = "take_parts() { mapfile lines < <(true); [[ $BASH_SUBSHELL != $failing ]]; }"


@pytest.mark.parametrize(("failing_subshell", "status"), [(0, 1), (1, 1), (2, 0)])
def test_a_failure_in_either_process_fails_the_run(failing_subshell, status):
    (side_by_side,) = re.findall(r"(?ms)^side_by_side\(\) \{.*?^\}", SCRIPT)
    code = f"failing={failing_subshell}\n{TAKE_PARTS}\n{side_by_side}\nside_by_side"
    assert subprocess.run(["bash", "-c", code], timeout=60).returncode == status
