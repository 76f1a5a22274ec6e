"""Keep the gradient of Miles' logprobs in float32, for tests that compare float32 runs.

Miles uses Megatron's fused cross entropy, which rounds its gradient to bfloat16 for every model. If two runs sum in a
different order, an entry now and then rounds the other way, and Adam carries that difference into the weights.
"""

from megatron.core.fusions import fused_cross_entropy
from megatron.core.tensor_parallel import vocab_parallel_cross_entropy


def use_unfused_cross_entropy(args=None):
    """Make this process use Megatron's unfused cross entropy. `args` lets it serve as a --custom-megatron-init-path."""
    fused_cross_entropy.fused_vocab_parallel_cross_entropy = _unfused_cross_entropy


def _unfused_cross_entropy(logits, tokens, group):
    return vocab_parallel_cross_entropy(logits, tokens)
