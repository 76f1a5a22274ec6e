"""What a case with --lean-steps must show beyond equal gradients, which a run that omits nothing would have too."""

from checks import ROLLOUTS, values_by_step

#: The first and the fourth rollout of a launch omit nothing.
_COMPLETE = [0, 3]


def check_omissions(outcome, in_cells, alone, events):
    """Require that only the complete rollouts have a reference pass, and that the others train half of their samples."""
    with_reference, in_framework = (
        [step for step, values in enumerate(values_by_step(run, "actor", "kl_loss")) if values]
        for run in (in_cells, alone)
    )
    commits = [event for event in events if event.kind == "committed"]
    skipped = [len(event.get("skipped", ())) for event in commits]
    outcome.figures |= {"steps_with_reference": with_reference, "skipped_samples": skipped}
    if with_reference != _COMPLETE or len(in_framework) != ROLLOUTS:
        outcome.problems.append(f"the reference ran in the steps {with_reference} in cells, and {in_framework} alone")
    if skipped != [len(event["samples"]) * (step not in _COMPLETE) for step, event in enumerate(commits)]:
        outcome.problems.append(f"the steps have skipped {skipped} samples, instead of half in the lean ones")
