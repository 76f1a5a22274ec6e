"""An experiment: distill a one-layer draft head from a policy's own rollouts, and count the tokens per step that it gives.

As in EAGLE, the head reads the policy's last hidden state at one position and the next token, and predicts the next hidden
state. The policy's output layer turns that into logits, for a reduced vocabulary. The head sees a prompt's tokens, but not
their hidden states. A draft is accepted if it equals the sampled token, so the samples and their seeds give the acceptance.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from megatron_rollout.engine.sampler.sampler import _random_bits, _token_noise, signed_seed
from megatron_rollout.seeds import skip_draws

DRAFTS, VOCABULARY, HEAD_WIDTH = 3, 4096, 64
#: Each new sample is trained on once, followed by this many that are drawn from all samples so far.
REPLAYS = 2
LEARNING_RATE = 1e-3


@dataclass
class Answer:
    """A sample at temperature 1 with Gumbel noise. Row i of `hidden` is the state from which token i was drawn."""

    prompt: tuple[int, ...]
    tokens: tuple[int, ...]
    seed: int
    hidden: Tensor


class Head(nn.Module):
    """One pre-norm transformer layer, with a linear bias for distance in place of position embeddings."""

    def __init__(self, embedding: Tensor, states: Tensor) -> None:
        super().__init__()
        width = embedding.shape[1]
        self.embedding = F.rms_norm(embedding - embedding.mean(0), (width,))
        self.mean, self.deviation = states.mean(0), states.std(0)
        self.combine = nn.Linear(2 * width, width)
        self.qkv = nn.Linear(width, 3 * width)
        self.attended = nn.Linear(width, width)
        self.up = nn.Linear(width, 4 * width)
        self.down = nn.Linear(2 * width, width)
        for layer in (self.attended, self.down):
            nn.init.zeros_(layer.weight)
        self.slopes = torch.logspace(-1, -9, width // HEAD_WIDTH, base=2)[:, None, None]

    def forward(self, answer: Answer, depth: int) -> Iterator[Tensor]:
        """Yield for d < `depth` the guesses of `answer.hidden[d + 1 :]`, if the d drafts before each one were right."""
        skipped = len(answer.prompt)
        tokens = torch.tensor(answer.prompt + answer.tokens[:-1])
        states = F.pad((answer.hidden[:-1].float() - self.mean) / self.deviation, (0, 0, skipped, 0))
        distance = torch.arange(skipped, len(tokens))[:, None] - torch.arange(len(tokens))
        drafted: list[tuple[Tensor, Tensor]] = []  # The keys and values of a chain's own drafts.
        for level in range(min(depth, len(answer.tokens) - 1)):
            x = self.combine(torch.cat((self.embedding[tokens[len(tokens) - len(states) :]], states), 1))
            q, k, v = self.qkv(F.rms_norm(x, x.shape[1:])).unflatten(1, (3, -1, HEAD_WIDTH)).permute(1, 2, 0, 3)
            if level:
                drafted = [(key[:, :-1], value[:, :-1]) for key, value in drafted] + [(k, v)]
            else:
                keys, values, x, q = k, v, x[skipped:], q[:, skipped:]
            q, far = q * HEAD_WIDTH**-0.5, distance[: len(x)]
            scores = (q @ keys.mT - self.slopes * (far + level)).masked_fill(far < 0, -torch.inf)
            own = [(q * key).sum(2, keepdim=True) - self.slopes * (level - i) for i, (key, _) in enumerate(drafted, 1)]
            shares, *own = torch.cat((scores, *own), 2).softmax(2).split([len(tokens)] + [1] * level, 2)
            mixed = shares @ values + sum(share * value for share, (_, value) in zip(own, drafted, strict=True))
            x = x + self.attended(mixed.transpose(0, 1).flatten(1))
            gate, up = self.up(F.rms_norm(x, x.shape[1:])).chunk(2, 1)
            x = x + self.down(F.silu(gate) * up)
            yield x * self.deviation + self.mean
            states = x[:-1]


@torch.no_grad()
def tokens_per_step(head: Head, answers: list[Answer], vocabulary: Tensor, output: Tensor) -> float:
    """Decode the answers again with `DRAFTS` drafts per step, counting as the engine does."""
    tokens = steps = 0
    for answer in answers:
        truth = torch.tensor(answer.tokens)
        seed = torch.tensor(signed_seed(skip_draws(answer.seed, len(answer.prompt))))
        bits = _random_bits(seed, torch.arange(len(truth)))
        noise = torch.cat([_token_noise(piece[:, None], vocabulary) for piece in bits.split(16)])
        right = [
            (vocabulary[(states @ output.T + noise[ahead:]).argmax(1)] == truth[ahead:]).tolist()
            for ahead, states in enumerate(head(answer, DRAFTS), 1)
        ]
        newest = 0
        while newest < len(truth) - 1:
            chain = [level[newest] for level in right if newest < len(level)]
            newest += [*chain, False].index(False) + 1
            steps += 1
        tokens += len(truth) - 1
    return tokens / steps


def learning_curve(embedding: Tensor, output: Tensor, training: list[Answer], held_out: list[Answer]) -> dict[str, Any]:
    """Train on the answers in their order, and evaluate after a ninth, a third and all of them."""
    torch.manual_seed(0)
    rng = random.Random(0)
    training = [answer for answer in training if len(answer.tokens) > 1]
    counts = torch.tensor([token for answer in training for token in answer.tokens]).bincount(minlength=len(output))
    vocabulary = counts.argsort(descending=True, stable=True)[:VOCABULARY]
    output = output[vocabulary]
    head = Head(embedding, torch.cat([answer.hidden for answer in training[:8]]).float())
    optimizer = torch.optim.AdamW(head.parameters(), LEARNING_RATE, betas=(0.9, 0.98), fused=True)
    average = torch.optim.swa_utils.AveragedModel(head, multi_avg_fn=torch.optim.swa_utils.get_ema_multi_avg_fn(0.9))
    curve = []
    for count, new in enumerate(training, 1):
        for answer in (new, *rng.choices(training[:count], k=REPLAYS)):
            (guess,), truth = head(answer, 1), answer.hidden[1:].float()
            loss = F.cross_entropy(guess @ output.T, (truth @ output.T).softmax(1))
            loss = loss + ((guess - truth) / head.deviation).square().mean()
            optimizer.zero_grad()
            loss.backward()
            nn.utils.clip_grad_norm_(head.parameters(), 1.0)
            optimizer.step()
        average.update_parameters(head)
        if count in (len(training) // part for part in (9, 3, 1)):
            found = tokens_per_step(average.module, held_out, vocabulary, output)
            seen = sum(len(answer.tokens) for answer in training[:count])
            curve.append({"tokens_seen": seen, "tokens_per_step": round(found, 3)})
            print(curve[-1], flush=True)
    tokens = torch.tensor([token for answer in held_out for token in answer.tokens])
    return {
        "curve": curve,
        "uses_per_token": 1 + REPLAYS,
        "held_out_tokens": len(tokens),
        "share_in_vocabulary": round(torch.isin(tokens, vocabulary).float().mean().item(), 3),
    }
