"""Import this in a server. With $DISTURBANCES, it then always drafts, and preempts its requests in every third step.

After the first weight update, each step adds a line to that file with its preemptions, snapshot hits and rejected drafts.
"""

import json
import os

from megatron_rollout.engine.engine import Engine

_step = Engine.step


def _disturbed_step(engine):
    if not (path := os.environ.get("DISTURBANCES")):
        return _step(engine)
    engine.context.draft_length.choose = lambda *_: 2  # In the interpreter, drafts never pay.
    engine.steps, before = getattr(engine, "steps", 0) + 1, engine.counters.drafts
    decoding = [sample for sample in engine.scheduler.resident if sample.started and engine.steps % 3 == 0]
    engine.scheduler.preempt(decoding)
    result = _step(engine)
    after = engine.counters.drafts
    seen = {"preempted": len(decoding), "snapshots": sum(output.cached_tokens > 0 for output in result.finished)}
    seen["rejected"] = after.proposed - after.accepted - before.proposed + before.accepted
    with open(path, "a") as file:
        print(json.dumps(seen if engine.version > 1 else {}), file=file)
    return result


Engine.step = _disturbed_step
