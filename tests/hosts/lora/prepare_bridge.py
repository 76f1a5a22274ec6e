"""Let an installed megatron-bridge 0.3.1 be imported beside Miles' Megatron: python prepare_bridge.py SITE_PACKAGES

Its packages import every model family, and through them libraries that a text model never calls. Only those imports change.
Its layers, its LoRA and its conversion of weights stay as they are.
"""

import sys
from pathlib import Path

WITHOUT_MODELOPT = '''import sys
from unittest.mock import MagicMock

for name in """torch torch.quantization torch.quantization.utils torch.distill torch.distill.plugins
        torch.distill.plugins.megatron torch.opt torch.opt.plugins""".split():
    sys.modules[f"modelopt.{name}"] = MagicMock(is_quantized=lambda model: False, __path__=[])
torch = sys.modules["modelopt.torch"]
'''
ONLY_QWEN = """from megatron.bridge.models.conversion.auto_bridge import AutoBridge
from megatron.bridge.models.gpt_provider import GPTModelProvider
from megatron.bridge.models.t5_provider import T5ModelProvider
import megatron.bridge.models.qwen
"""
AS_THE_FORK = "from megatron.bridge.models import AutoBridge\nimport bridge_as_in_miles\n"


def rewrite(path: Path, text: str) -> None:
    path.parent.mkdir(exist_ok=True)
    path.unlink(missing_ok=True)  # The file may be a hard link into the installer's cache.
    path.write_text(text)


def main(directory: str) -> None:
    rewrite(Path(directory, "modelopt/__init__.py"), WITHOUT_MODELOPT)
    rewrite(Path(directory, "megatron/bridge/models/__init__.py"), ONLY_QWEN)
    rewrite(Path(directory, "megatron/bridge/__init__.py"), AS_THE_FORK)


if __name__ == "__main__":
    main(*sys.argv[1:])
