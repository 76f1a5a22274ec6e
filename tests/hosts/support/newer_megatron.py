"""newer_megatron.py DIRECTORY: let the tested slime, which is older, run on an installed megatron-core 0.20.

These additions stand in for what slime's current image has. None of them concerns the plugin.
"""

import os
import sys
from pathlib import Path

ADDITIONS = {
    # The tested slime sets no run config.
    "training/global_vars.py": """
def get_run_config():
    from megatron.training.argument_utils import pretrain_cfg_container_from_args

    if not is_run_config_initialized():
        set_run_config(pretrain_cfg_container_from_args(get_args()))
    return _GLOBAL_RUN_CONFIG
""",
    # Megatron's own reader needs nvidia-resiliency-ext, which needs a GPU.
    "core/dist_checkpointing/strategies/torch.py": """
def _get_filesystem_reader(directory, **_):
    return FileSystemReader(directory)
""",
    # It expects a load to restore the optimizer and the scheduler without being asked.
    "training/checkpointing.py": """
load_checkpoint.__kwdefaults__["restore_training_state"] = True
""",
    # It passes on an option that no longer exists.
    "training/arguments.py": """
_parse_args = parse_args


def parse_args(*given, **options):
    args = _parse_args(*given, **options)
    args.moe_use_legacy_grouped_gemm = False
    return args
""",
    "core/models/gpt/gpt_layer_specs.py": """
_spec = get_gpt_layer_with_transformer_engine_spec


def get_gpt_layer_with_transformer_engine_spec(*args, moe_use_legacy_grouped_gemm=False, **options):
    return _spec(*args, **options)
""",
    # The tested slime passes the MTP labels, which this release takes from the input, and no positions, which RoPE ignores.
    "core/models/gpt/gpt_model.py": """
import functools

_forward = GPTModel.forward


@functools.wraps(_forward)
def _forward_for_slime(model, *args, mtp_kwargs=None, **options):
    if model.mtp_process and options["position_ids"] is None:
        options["position_ids"] = torch.zeros_like(options["input_ids"])
    if model.post_process:  # Its value head lacks this attribute of an output layer.
        vars(model.output_layer).setdefault("gather_output", True)
    return _forward(model, *args, **options)


GPTModel.forward = _forward_for_slime
""",
    # It also logs the MTP loss under its former key. The plugin must not find that key.
    "core/transformer/multi_token_prediction.py": """
import sys


class _Tracker(dict):
    def _key(self, key):
        for_slime = key == "values" and sys._getframe(2).f_globals["__name__"].startswith("slime.")
        return "loss_values" if for_slime else key

    def __contains__(self, key):
        return super().__contains__(self._key(key))

    def __getitem__(self, key):
        return super().__getitem__(self._key(key))


MTPLossLoggingHelper.tracker = _Tracker()
MTPLossLoggingHelper.clean_loss_in_tracker = MTPLossLoggingHelper.clean_metrics_in_tracker
""",
}

if __name__ == "__main__":
    for name, code in ADDITIONS.items():
        path = Path(sys.argv[1], name)
        text = path.read_text()
        os.unlink(path)  # The file may be a hard link into uv's cache.
        path.write_text(f"{text}\n{code}")
