"""A CUDA GPU in software, on which the code that needs one runs unchanged."""

import torch  # noqa: F401  This installs the GPU, which must not happen while one of its own modules is half imported.
