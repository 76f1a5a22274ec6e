"""Give the LoRA model of Miles alone the per-token setting, with --custom-megatron-init-path per_token_miles.install."""

import wrapt


def install(args):
    @wrapt.patch_function_wrapper("megatron.bridge.models.gpt_provider", "GPTModelProvider.finalize")
    def finalize(original, provider, arguments, options):
        provider.calculate_per_token_loss = args.calculate_per_token_loss
        return original(*arguments, **options)
