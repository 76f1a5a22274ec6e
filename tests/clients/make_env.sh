#!/usr/bin/env bash
# make_env.sh sglang|areal|nemo-rl|agents DIR
# Makes DIR, an environment with SGLang 1.0.1 or AReaL 1.0.4 and what their launcher and client import, or with what a
# checkout of NeMo RL imports. DIR borrows torch and the other large packages from .venv/oldest, because SGLang and AReaL
# have no build for the checkout's Python. SGLang's gets the plugin as a wheel.
# That for agents has litellm, LangChain and verifiers.
set -euo pipefail
[[ "${1-} $#" =~ ^(sglang|areal|nemo-rl|agents)\ 2$ ]] || { sed -n 2p "$0" >&2; exit 2; }
project=$(cd "$(dirname "$0")/../.." && pwd)
python=$2/bin/python
install() { python3 -m uv pip install -q --no-config --python "$python" "$@"; }
packages() { "$1" -c 'import sysconfig; print(sysconfig.get_path("purelib"))'; }

oldest=$project/.venv/oldest
"$project/tests/make_oldest_env.sh" "$oldest"
python3 -m uv venv -q --no-project --allow-existing --python "$oldest/bin/python" "$2"
packages "$oldest/bin/python" >"$(packages "$python")/borrowed.pth"
if [[ $1 == sglang ]]; then
  install --no-deps --reinstall-package megatron-rollout "$project" sglang==1.0.1 torchvision==0.26.0
  install blake3 gguf ipython meteorjson msgspec nvidia-ml-py openai==2.8.0 partial-json-parser psutil pybase64 \
    sentencepiece xxhash zstandard
elif [[ $1 == agents ]]; then
  install litellm==1.115.1 langchain-openai==1.8.11 verifiers==0.4.0 renderers==0.4.1 # verifiers fails to import with 0.5.0.
elif [[ $1 == nemo-rl ]]; then
  install --no-deps absl-py==2.5.1 antlr4-python3-runtime==4.9.3 cffi cloudpickle datasets==4.8.5 dill hydra-core==1.3.8 \
    importlib-metadata multiprocess nvidia-ml-py omegaconf==2.3.0 psutil pycparser pyvers scipy soundfile \
    tensorboard==2.22.0 tensordict==0.16.2 torchdata==0.11.0 xxhash zipp
  install --no-deps transformers==5.8.1 'tokenizers<0.23' 'huggingface-hub<2' # NeMo RL refuses the project's release.
else
  install --no-deps areal==1.0.4 torchdata
  install aiofiles colorama colorlog flask hydra-core==1.4.0.dev1 lark numba nvidia-ml-py omegaconf==2.4.0.dev2 pandas \
    psutil pybase64 tabulate tenacity
fi
