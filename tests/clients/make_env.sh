#!/usr/bin/env bash
# make_env.sh sglang|areal DIR
# Makes DIR, an environment with SGLang 1.0.1 or AReaL 1.0.4 and what their launcher and client import. Run it with the
# project's environment active: DIR borrows torch and the other large packages from there, and gets the plugin as a wheel.
set -euo pipefail
[[ "${1-} $#" =~ ^(sglang|areal)\ 2$ ]] || { sed -n 2p "$0" >&2; exit 2; }
project=$(cd "$(dirname "$0")/../.." && pwd)
python=$2/bin/python
install() { uv pip install -q --no-config --python "$python" "$@"; }
packages() { "$1" -c 'import sysconfig; print(sysconfig.get_path("purelib"))'; }

uv venv -q --allow-existing --python "$(command -v python)" "$2"
packages python >"$(packages "$python")/borrowed.pth"
if [[ $1 == sglang ]]; then
  install --no-deps --reinstall-package megatron-rollout "$project" sglang==1.0.1 torchvision==0.26.0
  install blake3 gguf ipython meteorjson msgspec nvidia-ml-py openai==2.8.0 partial-json-parser psutil pybase64 \
    sentencepiece xxhash zstandard
else
  install --no-deps areal==1.0.4 torchdata
  install aiofiles colorama colorlog flask hydra-core==1.4.0.dev1 lark numba nvidia-ml-py omegaconf==2.4.0.dev2 pandas \
    psutil pybase64 tabulate tenacity
fi
