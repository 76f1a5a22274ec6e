"""The rewards of the built-in trainer's recipes, for a model that answers and then ends its turn.

`tests/hosts/rollouts/test_agent_recipe.py` does the same for the agent's recipe.
"""

import re
import runpy
from pathlib import Path

import pytest
from generation_support import model_with_tokenizer
from megatron_ranks import build_rank, drain
from transformers import AutoTokenizer

from megatron_rollout.types import GenerationRequest, SamplingParams
from trainer_hooks.trainer.data import Sample
from trainer_hooks.trainer.rollout import _fill

pytestmark = pytest.mark.e2e
RECIPES = Path(__file__).parents[3] / "docs/recipes"


def _answer(rank, world, checkpoint, texts):
    """A grammar makes the random model write each text."""
    engine = build_rank(checkpoint, tokenizer=AutoTokenizer.from_pretrained(checkpoint)).engine
    for text in texts:
        engine.add(GenerationRequest(text, (5,), SamplingParams(max_new_tokens=40, regex=text.replace(".", r"\."))))
    return drain(engine)


def reward_of(recipe, directory):
    """Return the function that the recipe's own command line names."""
    text = (RECIPES / recipe).read_text()
    module, name = re.search(r"--custom-rm-path (\w+)\.(\w+)", text).groups()
    path = RECIPES / f"{module}.py"
    if written := re.search(rf"cat > {module}.py <<'END'\n(.*?)\nEND", text, re.DOTALL):
        (path := directory / path.name).write_text(written[1])
    return runpy.run_path(str(path))[name]


@pytest.mark.parametrize(
    ("recipe", "form"), [("sums.py", "The sum is {}."), ("sums_ppo.py", " {}"), ("math.md", "Add them. Answer: {}")]
)
def test_a_right_answer_gets_one_and_a_wrong_one_zero(one_rank, tmp_path, recipe, form):
    checkpoint = str(model_with_tokenizer(tmp_path / "model"))
    texts, tokenizer = [form.format(answer) for answer in (85, 58)], AutoTokenizer.from_pretrained(checkpoint)
    [outputs], reward, found = one_rank.run(_answer, checkpoint, texts), reward_of(recipe, tmp_path), []
    for text in texts:
        assert outputs[text].output_ids[-1] == tokenizer.eos_token_id
        _fill(sample := Sample(label="85"), outputs[text], tokenizer)
        found.append(float(reward(None, sample)))
    assert found == [1, 0]
