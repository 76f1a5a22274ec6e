"""Stand-ins for what the scripts of Miles need from its image, as far as the checks of their options use it.

They replace only other projects' packages and flags. Miles' validation and the launcher's run as they are. An absent
package has every name, so a script that is accepted here may still import something that the image lacks.
"""

import importlib.machinery
import sys
import types
from types import SimpleNamespace
from unittest import mock

from transformers import AutoConfig

#: Packages that a script's functions import, but that nothing calls while Miles parses the options.
ABSENT = ("camel", "kimina_client", "mbridge", "megatron.bridge", "strands", "strands_sglang", "tau_bench")
ABSENT += ("transformer_engine",)
#: The flags that only Miles' branch of SGLang has, and whether each takes a value.
SGLANG_FLAGS = {
    "--enable-token-space-preprocess-cache": False,
    "--lora-no-cpu-backup": False,
    "--remote-instance-weight-loader-ib-device": True,
    "--token-space-preprocess-cache-dir": True,
    "--token-space-preprocess-cache-trust-url": False,
    "--true-on-policy-contract": True,
}
#: The classes that only that branch has, or that Megatron defines only beside Transformer Engine.
CLASSES = {
    "sglang.srt.distributed.parallel_state": ("ParallelismContext", "RankParallelismConfig"),
    "megatron.core.extensions.transformer_engine": ("TEColumnParallelGroupedLinear", "TERowParallelGroupedLinear"),
}
#: The projections that Megatron Bridge fuses in all of its models. Miles checks the targets of LoRA against them.
FUSED = {
    "self_attention.linear_qkv": ("self_attn.q_proj", "self_attn.k_proj", "self_attn.v_proj"),
    "mlp.linear_fc1": ("mlp.gate_proj", "mlp.up_proj"),
}


class _Anything(type):
    """A class that has every attribute, and that other classes can derive from."""

    def __getattr__(cls, name):
        if name.endswith("_MAPPING"):  # Miles' bridges extend these tables of mbridge.
            return {}
        if name.startswith("_"):
            raise AttributeError(name)
        return _class(name)


def _class(name):
    return _Anything(name, (), {"__init__": lambda *_, **__: None, "__call__": lambda _, decorated: decorated})


class _Module(types.ModuleType):
    def __getattr__(self, name):
        if name.startswith("__"):
            raise AttributeError(name)
        return _class(name)


class _AbsentPackages:
    """An importer of the `ABSENT` packages. It comes last, so it never hides one that is installed."""

    def find_spec(self, name, *_):
        if any(name == package or name.startswith(f"{package}.") for package in ABSENT):
            return importlib.machinery.ModuleSpec(name, self, is_package=True)
        return None

    def create_module(self, spec):
        return _Module(spec.name)

    def exec_module(self, module):
        if module.__name__ == "megatron.bridge":
            module.AutoBridge = SimpleNamespace(from_hf_pretrained=_bridge_of)


def _bridge_of(checkpoint, **options):
    mappings = [
        SimpleNamespace(
            megatron_param=f"decoder.layers.*.{fused}.weight",
            hf_param={part: f"model.layers.*.{part}.weight" for part in parts},
        )
        for fused, parts in FUSED.items()
    ]
    registry = SimpleNamespace(get_all_mappings=lambda: mappings)
    return SimpleNamespace(
        hf_pretrained=SimpleNamespace(config=AutoConfig.from_pretrained(checkpoint, **options)),
        _model_bridge=SimpleNamespace(mapping_registry=lambda: registry),
    )


def _add_sglang_flags():
    from sglang.srt.server_args import ServerArgs

    add_released = ServerArgs.add_cli_args

    def add_cli_args(parser):
        add_released(parser)
        for flag, has_value in SGLANG_FLAGS.items():
            parser.add_argument(flag, action="store" if has_value else "store_true")

    mock.patch.object(ServerArgs, "add_cli_args", staticmethod(add_cli_args)).start()


def stand_in_for_miles_image():
    """Install the stand-ins for the rest of this process."""
    sys.meta_path.append(_AbsentPackages())
    _add_sglang_flags()
    for module, names in CLASSES.items():
        vars(importlib.import_module(module)).update({name: _class(name) for name in names})
