"""The Qwen3.5 of the cases, which the framework trains with its own Gated DeltaNet layers and with fla."""

import runpy

import tiny_jobs

from benchmarks import ROOT


def _support(name):
    return runpy.run_path(str(ROOT / "tests/hosts/support/delta_job.py"))[name]


def write_model(folder, hidden):
    """With a `hidden` size of 256, the heads have the sizes of the published models."""
    tiny_jobs.write_model(folder, hidden, moe=False)
    sizes = dict(head_dim=hidden, linear_key_head_dim=hidden // 2, linear_value_head_dim=hidden // 2)
    _support("replace_by_delta")(folder, "qwen3_5", initializer_range=0.02, **sizes)


def options(framework):
    return _support("delta_options")(framework, "qwen3_5").split()
