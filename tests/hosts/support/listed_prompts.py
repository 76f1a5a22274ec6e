"""A rollout function that lists its prompts in the file `drawn` beside the data, and returns the job's synthetic samples."""

import json
from pathlib import Path
from types import SimpleNamespace

import experiment

from tests.chaos.testbed.job import PROMPTS


def generate_rollout(args, rollout_id, data_source, evaluation=False):
    groups = data_source.get_samples(PROMPTS)
    Path(args.prompt_data).with_name("drawn").write_text(json.dumps([(g[0].index, g[0].prompt) for g in groups]))
    return experiment.generate_rollout(args, rollout_id, SimpleNamespace(get_samples=lambda count: groups))
