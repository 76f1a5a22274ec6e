#!/usr/bin/env bash
# make_env.sh miles DIR [CHECKOUT] | make_env.sh slime DIR CHECKOUT
# Makes DIR, a Python environment in which the host's own trainer runs without GPUs. CHECKOUT: of slime, commit 624b824a, or
# of Miles, v0.1.0 or commit 688cf82b; without one, Miles is the package miles-rl.
# All want numpy 1 (so no newer pyarrow), and the megatron-core, megatron.training and sglang that the package miles-rl
# brings; all else is as the project pins it.
set -euo pipefail
[[ "${1-} $#" =~ ^(miles [23]|slime 3)$ ]] || { sed -n 2p "$0" >&2; exit 2; }
here=$(cd "$(dirname "$0")" && pwd)
python=$(realpath -m "$2")/bin/python
checkout=${3:+$(realpath -e "$3")}
outside=$(mktemp -d) # uv holds whatever it installs from inside a project to that project's versions
trap 'rm -r "$outside"' EXIT
install() { python3 -m uv --directory "$outside" pip install -q --python "$python" "$@"; }

cd "$here/../.."
python3 - >"$outside/pins.txt" <<'END'
import tomllib
with open("pyproject.toml", "rb") as project:
    pins = tomllib.load(project)["tool"]["uv"]["constraint-dependencies"]
print("numpy<2", "pyarrow<22", *(pin for pin in pins if not pin.startswith(("numpy==", "pyarrow=="))), sep="\n")
END
if [[ $checkout ]]; then # without versions, and without what only GPUs need
  sed -E 's/[;~=<># ].*//; /^(memray|nvidia-resiliency-ext|onnxscript|ring_flash_attn|torchft-nightly)$/d' \
    "$checkout/requirements.txt" >"$outside/host.txt"
fi
python3 -m uv venv -q --allow-existing --python 3.12 "${python%/bin/python}"
install -c pins.txt -r "$here/requirements.txt" ${checkout:+-r host.txt}
install --no-deps miles-rl==0.0.2
if [[ $checkout ]]; then
  packages=$("$python" -c 'import sysconfig; print(sysconfig.get_path("purelib"))')
  if [[ $1 == miles ]]; then rm -r "$packages/miles"; fi
  echo "$checkout" >"$packages/$1.pth"
fi
