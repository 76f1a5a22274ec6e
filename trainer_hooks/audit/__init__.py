"""Verify from a run's event log that no sample was lost or trained twice and that no cell diverged.

`python -m trainer_hooks.audit LOG` exits with 0 for a clean log, 1 for problems or damage, and 2 if it cannot read the
log. It streams the log and checks four groups of rules:

1. Samples and steps. Every accepted sample was generated, is accepted once and is committed once per role. Commits that
a restore has rolled back must be repeated. Each step has one commit, which all members voted for, and their shards partition
its samples.
2. Membership. A cell leaves a quorum only when it is dead or suspended, and joins only after a heal. Quorum ids
increase.
3. Weights. All cells report the same checksum for the same model and version. Versions never decrease. Every trained
sample comes from a version that the run allows. Rollouts that run ahead open in order, and lose no prompt. In slime
and Miles, a resume loads a checkpoint that the run has written, or the one that it began with.
4. Faults. Every injected fault was observed and had its effect. In a run with injected faults, no other cell died.
"""

from trainer_hooks.audit.cli import main
from trainer_hooks.audit.report import AuditReport, audit

__all__ = ["AuditReport", "audit", "main"]
