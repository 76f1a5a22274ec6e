#!/usr/bin/env bash
# make_env.sh miles DIR [CHECKOUT] | make_env.sh slime DIR CHECKOUT [MEGATRON_CHECKOUT | MEGATRON_VERSION]
# Makes DIR, a Python environment in which the host's own trainer runs without GPUs. CHECKOUT: of slime, commit 624b824a, or
# of Miles, v0.1.0 or commit 688cf82b; without one, Miles is the package miles-rl.
# All want numpy 1 (so no newer pyarrow), and the megatron-core and megatron.training that the package miles-rl brings.
# transformers is the release that they pin, and all else is as the project pins it.
# SGLang is the release in the checkout's Dockerfile, with slime's patches for slime. Miles' image adds a branch that is no
# package. miles-rl keeps its own copy. support/sglang_on_cpu.py has what makes them generate without GPUs.
# MEGATRON_CHECKOUT: a clone of NVIDIA/Megatron-LM. The commit that slime's image pins then takes the place of Miles' Megatron,
# with slime's patches.
# MEGATRON_VERSION: a release of megatron-core, such as 0.20.1, whose own wheel then takes that place. The writer of its
# asynchronous saves goes into DIR/resiliency.
# Transformer Engine goes into DIR/transformer-engine, where `pytest --transformer-engine` finds it.
set -euo pipefail
[[ "${1-} $#" =~ ^(miles [23]|slime [34])$ ]] || { sed -n 2p "$0" >&2; exit 2; }
here=$(cd "$(dirname "$0")" && pwd)
python=$(realpath -m "$2")/bin/python
checkout=${3:+$(realpath -e "$3")}
release= megatron=
if [[ ${4-} =~ ^[0-9]+(\.[0-9]+)+$ ]]; then release=$4; else megatron=${4:+$(realpath -e "$4")}; fi
outside=$(mktemp -d) # uv holds whatever it installs from inside a project to that project's versions
trap 'rm -r "$outside"' EXIT
install() { python3 -m uv --directory "$outside" pip install -q --python "$python" "$@"; }

cd "$here/../.."
python3 - >"$outside/pins.txt" <<'END'
import tomllib
with open("pyproject.toml", "rb") as project:
    pins = tomllib.load(project)["tool"]["uv"]["constraint-dependencies"]
own = ("numpy==", "pyarrow==", "transformers==", "huggingface-hub==", "tokenizers==")
print("numpy<2", "pyarrow<22", *(pin for pin in pins if not pin.startswith(own)), sep="\n")
END
if [[ $checkout ]]; then # without versions, and without what only GPUs need
  sed -E 's/[;~=<># ].*//; /^(memray|nvidia-resiliency-ext|onnxscript|ring_flash_attn|torchft-nightly)$/d' \
    "$checkout/requirements.txt" >"$outside/host.txt"
fi
python3 -m uv venv -q --allow-existing --python 3.12 "${python%/bin/python}"
install -c pins.txt -r "$here/requirements.txt" ${checkout:+-r host.txt}
install --no-deps miles-rl==0.0.2
if [[ $1 == slime ]]; then install -c pins.txt strands-sglang==0.4.2; fi # for slime's example of an agent
engine=${python%/bin/python}/transformer-engine
rm -rf "$engine"
install --no-deps --target "$engine" transformer-engine==2.16.1
python3 "$here/te_on_cpu/prepare.py" "$engine"
packages=$("$python" -c 'import sysconfig; print(sysconfig.get_path("purelib"))')
if [[ $checkout ]]; then
  if [[ $1 == miles ]]; then rm -rf "$packages/miles"; fi
  echo "$checkout" >"$packages/$1.pth"
  rm -rf "$packages/sglang"
  sglang=$(sed -nE 's/^ARG SGLANG_IMAGE_TAG=v([^-]+).*/\1/p' "$checkout/docker/Dockerfile")
  install --no-deps --reinstall --link-mode copy "sglang==$sglang"
fi
if [[ $1 == slime ]]; then
  for patch in $(sed -nE 's/^ *for patch in (sglang.*); do.*/\1/p' "$checkout/docker/Dockerfile"); do
    GIT_CEILING_DIRECTORIES=$packages/.. git -C "$packages" apply --whitespace=nowarn -p2 --include='sglang/*' \
      "$checkout/docker/patch/latest/$patch"
  done
fi
if [[ $megatron ]]; then
  commit=$(sed -n 's/^ARG MEGATRON_COMMIT=//p' "$checkout/docker/Dockerfile")
  git -C "$megatron" archive "$commit" megatron | tar -x -C "$outside"
  for patch in megatron megatron-sglang-aligned; do
    git -C "$outside" apply --whitespace=nowarn "$checkout/docker/patch/latest/$patch.patch"
  done
  rm -r "$packages/megatron"
  mv "$outside/megatron" "$packages"
fi
if [[ $release ]]; then
  rm -r "$packages/megatron"
  install --no-deps --reinstall "megatron-core==$release"
  "$python" "$here/support/newer_megatron.py" "$packages/megatron"
  # The wheel wants a newer glibc for its GPU modules, which no test imports.
  install --no-deps --python-platform "$(uname -m)-manylinux_2_39" --target "${python%/bin/python}/resiliency" \
    nvidia-resiliency-ext==0.7.1
fi
