#!/usr/bin/env bash
# make_env.sh miles DIR CHECKOUT | make_env.sh slime DIR CHECKOUT [MEGATRON_CHECKOUT | MEGATRON_VERSION]
# Makes DIR, a Python 3.12 environment in which the framework's own trainer runs without GPUs. CHECKOUT is one of slime or
# Miles. The versions are those of pins/frameworks.txt and pins/gpu.txt, and Megatron is Miles' fork, from the package miles-rl.
# SGLang is the release in the checkout's Dockerfile, with slime's patches for slime. Miles' image adds a branch that is no
# package. support/sglang_on_cpu.py has what makes them generate without GPUs.
# MEGATRON_CHECKOUT: a clone of NVIDIA/Megatron-LM. The commit that slime's image pins then takes the place of Miles' Megatron,
# with slime's patches.
# MEGATRON_VERSION: a release of megatron-core, such as 0.20.1, whose own wheel then takes that place. The writer of its
# asynchronous saves goes into DIR/resiliency.
# Transformer Engine goes into DIR/transformer-engine, where `pytest --transformer-engine` finds it.
set -euo pipefail
[[ "${1-} $#" =~ ^(miles 3|slime [34])$ ]] || { sed -n 2p "$0" >&2; exit 2; }
here=$(cd "$(dirname "$0")" && pwd)
python=$(realpath -m "$2")/bin/python
checkout=$(realpath -e "$3")
release= megatron=
if [[ ${4-} =~ ^[0-9]+(\.[0-9]+)+$ ]]; then release=$4; else megatron=${4:+$(realpath -e "$4")}; fi
outside=$(mktemp -d) # uv holds whatever it installs from inside a project to that project's versions
trap 'rm -r "$outside"' EXIT
install() { python3 -m uv --directory "$outside" pip install -q --python "$python" -c pins.txt "$@"; }

cd "$here/../.."
# A package's pin in frameworks.txt replaces that in gpu.txt.
awk -F == '/^[a-z]/ && !pinned[$1]++' pins/frameworks.txt pins/gpu.txt >"$outside/pins.txt"
# The framework's requirements, without versions, and without what only GPUs need.
sed -E 's/[;~=<># ].*//; /^(memray|nvidia-resiliency-ext|onnxscript|ring_flash_attn|torchft-nightly)$/d' \
  "$checkout/requirements.txt" >"$outside/host.txt"
python3 -m uv venv -q --allow-existing --python 3.12 "${python%/bin/python}"
install -r "$here/requirements.txt" -r host.txt
install --no-deps miles-rl
if [[ $1 == slime ]]; then install strands-sglang; fi # for slime's example of an agent
engine=${python%/bin/python}/transformer-engine
rm -rf "$engine"
install --no-deps --target "$engine" transformer-engine
python3 "$here/te_on_cpu/prepare.py" "$engine"
packages=$("$python" -c 'import sysconfig; print(sysconfig.get_path("purelib"))')
if [[ $1 == miles ]]; then rm -rf "$packages"/{miles,miles_plugins}; fi
rm -rf "$packages/sglang"
echo "$checkout" >"$packages/$1.pth"
sglang=$(sed -nE 's/^ARG SGLANG_IMAGE_TAG=v([^-]+).*/\1/p' "$checkout/docker/Dockerfile")
install --no-deps --reinstall --link-mode copy "sglang==$sglang"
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
  sed -i '/^megatron-core==/d' "$outside/pins.txt"
  install --no-deps --reinstall "megatron-core==$release"
  "$python" "$here/support/newer_megatron.py" "$packages/megatron"
  # The wheel wants a newer glibc for its GPU modules, which no test imports.
  install --no-deps --python-platform "$(uname -m)-manylinux_2_39" --target "${python%/bin/python}/resiliency" \
    nvidia-resiliency-ext
fi
