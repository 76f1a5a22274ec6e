"""Say which prompt files a run has read and skipped, and which of their prompts repeat."""

from __future__ import annotations

import logging
import sys
from argparse import Namespace
from collections.abc import Iterator, Sequence

from trainer_hooks.trainer.data import PromptData
from trainer_hooks.trainer.prompt_files import FOLDER_RULE, skipped_in, split_slice

logger = logging.getLogger(__name__)

#: The most files that a list shows.
_LISTED = 10


def summarize(args: Namespace, prompts: PromptData, held_out: PromptData | None, warmup: PromptData | None) -> None:
    """Print the files that the command names, and warn about repeated prompts."""
    for name, data in dict(prompt_data=prompts, eval_prompt_data=held_out, warmup_data=warmup).items():
        if data is not None and name in args.given:  # The others belong to the built-in task.
            print_files(data)
    for data in filter(None, (prompts, held_out)):  # A warm-up may give one prompt several answers.
        warn_about_duplicates(data)


def print_files(data: PromptData) -> None:
    """Print how many prompts came from each file, and which files in the folder were skipped."""
    lines = [f"{data.option} {data.path}: {len(data.prompts)} prompts"]
    if list(data.counts) != [split_slice(data.path)[0]]:
        lines += _cut([f"  {count} from {file}" for file, count in data.counts.items() if count])
        lines += _cut([f"  0 from {file}" for file, count in data.counts.items() if not count])
    if skipped := skipped_in(data.path):
        lines += _cut([f"  skipped {file}" for file in skipped])
        lines.append(f"  ({FOLDER_RULE})")
    print("\n".join(lines), file=sys.stderr)


def warn_about_duplicates(data: PromptData) -> None:
    """Warn if a prompt occurs twice, which gives it twice the weight."""
    first_files: dict[int, str] = {}
    repeats = []
    for content, text, file in _contents(data):
        if content in first_files:
            repeats.append((text, first_files[content], file))
        else:
            first_files[content] = file
    if repeats:
        text, first, again = repeats[0]
        logger.warning(
            "%s: %d of %d prompts repeat an earlier one, such as %.80r in %s and again in %s.",
            data.option, len(repeats), len(data.prompts), text, first, again,
        )  # fmt: skip


def check_held_out(
    args: Namespace, held_out: PromptData | None, trained: Sequence[PromptData | None], *, is_under_way: bool
) -> None:
    """Raise ValueError if held-out prompts are among the `trained` ones. A run that `is_under_way` only gets a warning."""
    if held_out is None or not args.num_rollout:
        return
    for data in filter(None, trained):
        files = {content: file for content, _, file in _contents(data)}
        if shared := [(text, files[content]) for content, text, _ in _contents(held_out) if content in files]:
            problem = (
                f"{held_out.option}: {len(shared)} of {len(held_out.prompts)} held-out prompts are also in "
                f"{data.option}, such as {shared[0][0]!r:.80} in {shared[0][1]}. The evaluation would overstate what "
                "was learned, so remove them from one of the two."
            )
            if not is_under_way:
                raise ValueError(problem)
            logger.warning(problem)


def _contents(data: PromptData) -> Iterator[tuple[int, str, str]]:
    """Yield (hash, text, file) for each prompt. The hash ignores differences in whitespace."""
    files = (file for file, count in data.counts.items() for _ in range(count))
    for prompt, file in zip(data.prompts, files, strict=True):
        yield hash(" ".join(prompt.prompt.split())), prompt.prompt, file


def _cut(lines: Sequence[str]) -> list[str]:
    if len(lines) <= _LISTED + 1:
        return list(lines)
    return [*lines[:_LISTED], f"  and {len(lines) - _LISTED} more such files"]
