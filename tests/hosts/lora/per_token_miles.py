"""Give the LoRA model of Miles alone the per-token setting, with --custom-megatron-init-path per_token_miles.install."""

import wrapt
from unrounded_gradient import use_unfused_cross_entropy


def install(args):
    use_unfused_cross_entropy()  # The option takes only one function, and the compared cells have this one.

    @wrapt.patch_function_wrapper("megatron.bridge.models.gpt_provider", "GPTModelProvider.finalize")
    def finalize(original, provider, arguments, options):
        provider.calculate_per_token_loss = args.calculate_per_token_loss
        return original(*arguments, **options)
