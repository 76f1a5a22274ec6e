"""litellm, LangChain and verifiers recognize a full context. Needs $AGENTS_PYTHON."""

import json
import subprocess
import sys
from pathlib import Path


def test_the_libraries_recognize_an_overflow_on_each_of_their_routes(python_of, serve, checkpoint, tmp_path):
    (template := tmp_path / "chat.jinja").write_text("{% for message in messages %}{{ message.content }}{% endfor %}")
    flags = ["--model-path", checkpoint, "--chat-template", template]
    with serve(sys.executable, "-m", "megatron_rollout.serve", *flags) as (_, url):
        command = [python_of("AGENTS_PYTHON"), Path(__file__).with_name("overflow_clients.py"), url]
        found = json.loads(subprocess.check_output(command, text=True, timeout=200).splitlines()[-1])
    assert len(found) == 10 and found == dict.fromkeys(found, True)
