"""What the runs of a case must show. Each check adds its figures and problems to the case's `Outcome`."""

import statistics
from collections import defaultdict

from actor_hooks import BALLAST_BYTES

from trainer_hooks.audit import audit
from trainer_hooks.audit.heals import replacement_after, role_of, trainer_deaths

ROLLOUTS = 4
#: Cells pack other micro-batches, so they round differently. On an H200, bfloat16 norms differed by 0.2 % and FP8 by 0.5 %.
_NORM_TOLERANCE, _FP8_NORM_TOLERANCE = 0.01, 0.02
#: Rounding gave mean differences of 0.002 on an H200.
_LOGPROB_TOLERANCE = 0.01


def values_by_step(run, role, name):
    """Return what any cell has logged under `name` in each step of a role. A replacement skips steps, without a loss."""
    prefix, values = "critic-" * (role == "critic"), defaultdict(list)
    for step, logged in run.logged(f"{prefix}step"):
        if f"train/{prefix}{name}" in logged and any("loss" in key for key in logged):
            values[step].append(logged[f"train/{prefix}{name}"])
    return [values[step] for step in range(ROLLOUTS)]


def check_gradients(outcome, case, in_cells, alone):
    tolerance = _FP8_NORM_TOLERANCE if case.has_fp8 else _NORM_TOLERANCE
    for role in case.roles:
        found, expected = (values_by_step(run, role, "grad_norm") for run in (in_cells, alone))
        if case.cells == 1:  # The restart has generated some rollouts again, and only their last samples are kept.
            found = [norms[-1:] for norms in found]
        outcome.figures[f"{role}_grad_norms"] = {"cells": found, "alone": expected}
        for step, (norms, right) in enumerate(zip(found, expected, strict=True)):
            if not (norms and right and all(abs(norm - right[0]) < tolerance * right[0] for norm in norms)):
                outcome.problems.append(
                    f"the {role}'s gradient norm in step {step} is {norms} in cells and {right} alone, "
                    f"which should be within {tolerance:.0%}"
                )


def check_audit(outcome, events):
    outcome.problems += [f"the audit says: {problem}" for problem in audit(events).problems[:10]]


def expect_divergence(outcome):
    """Invert the verdict of a case with a planted fault.

    A cell with other moments takes another step. The plugin replaces it, which can keep the norms right, so it is the
    audit that reports a death without a kill.
    """
    outcome.figures["noticed"] = outcome.problems
    if any("diverged" in problem for problem in outcome.problems):
        outcome.problems = []
    else:
        outcome.problems = ["a heal has omitted the optimizer's moments, and the audit shows no diverged cell"]


def check_heals(outcome, case, events):
    """Require for each role a heal from another cell, and later steps that both cells have committed."""
    outcome.problems += [f"a heal has failed: {event['cause']}" for event in events if event.kind == "heal_failed"]
    for role in case.roles:
        deaths = [death for death in trainer_deaths(events) if role_of(death) == role]
        heal, commits = replacement_after(deaths[-1], events) if deaths else (None, ())
        if heal is None:
            outcome.problems.append(f"no cell of the {role} was healed")
            continue
        steps = outcome.figures[f"{role}_steps_after_heal"] = [commit["rollout_id"] for commit in commits]
        # Only the second step shows in its gradient what the healed optimizer has done in the first.
        if len(steps) < 2:
            outcome.problems.append(f"after the {role}'s heal, both cells trained only the steps {steps}")


def check_restart(outcome, events):
    restored = outcome.figures["restored"] = [event["checkpoint"] for event in events if event.kind == "restored"]
    if len(restored) != 1 or restored[0] is None:
        outcome.problems.append(f"the run should restart once from a checkpoint, but has restored {restored}")


def check_logprobs(outcome, case, run):
    """A server with stale or wrong weights gives other logprobs than the trainer."""
    is_exact = "--true-on-policy" in case.servers
    name, limit = ("max_diff", 0.0) if is_exact else ("abs_diff", _LOGPROB_TOLERANCE)
    steps = outcome.figures[f"logprob_{name}"] = values_by_step(run, "actor", f"train_rollout_logprob_{name}")
    if not all(differences and all(difference <= limit for difference in differences) for differences in steps):
        outcome.problems.append(f"the logprobs of servers and trainers differ by {steps}, and the limit is {limit}")


def check_memory_saver(outcome, run, *, is_real):
    """Take the median, because other jobs allocate on the same GPU. A rehearsal's fake must be seen to free nothing."""
    pauses = [logged["freed_bytes"] for _, logged in run.logged("pause")]
    if len(pauses) < ROLLOUTS:
        outcome.problems.append(f"torch_memory_saver was paused only {len(pauses)} times")
        return
    freed = outcome.figures["freed_bytes"] = statistics.median(pauses)
    if (freed > BALLAST_BYTES / 2) != is_real:
        outcome.problems.append(f"torch_memory_saver has freed {freed:.0f} bytes of more than {BALLAST_BYTES}")
