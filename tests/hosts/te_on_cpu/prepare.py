"""Let an installed copy of Transformer Engine's pure-Python wheel run on the CPU: python prepare.py DIRECTORY

Only its device checks and the loading of its compiled extension change. `kernels/` stands in for that extension. The
modules, their autograd functions, their communication and the optimizer's Python code stay as they are.
"""

import shutil
import sys
from pathlib import Path

REPLACED = {
    'torch.device("cuda", torch.cuda.current_device())': 'torch.device("cpu")',
    ".is_cuda": ".is_cpu",
    '"cuda"': '"cpu"',
    "torch.cuda.is_available()": "True",
    "torch.cuda.get_device_properties": "__import__('transformer_engine_torch').device_properties",
}
LOADER = "import transformer_engine_torch\n\ndef load_framework_extension(name): ...\n"
WITHOUT_ONNX = "def __getattr__(name):\n    if name[0] == '_':\n        raise AttributeError(name)\n"


def rewrite(path: Path, text: str) -> None:
    path.unlink()  # The file may be a hard link into the installer's cache.
    path.write_text(text)


def main(directory: str) -> None:
    root = Path(directory, "transformer_engine")
    shutil.rmtree(root / "jax")
    rewrite(root / "common/__init__.py", LOADER)
    rewrite(root / "pytorch/onnx_extensions.py", WITHOUT_ONNX)
    for path in list((root / "pytorch").rglob("*.py")):
        text = path.read_text()
        for old, new in REPLACED.items():
            text = text.replace(old, new)
        rewrite(path, text)


if __name__ == "__main__":
    main(*sys.argv[1:])
