#!/usr/bin/env bash
# make_env.sh DIR [CHECKOUT]
# Makes DIR, an environment of Miles v0.2.1 as ../make_env.sh does, with the fork of megatron-bridge that its image has.
# That fork is in no package, so it runs from its checkout.
set -euo pipefail
[[ $# == [12] ]] || { sed -n 2p "$0" >&2; exit 2; }
here=$(cd "$(dirname "$0")" && pwd)
project=$here/../../..
python=$(realpath -m "$1")/bin/python
bridge=$("$project/.ci/checkout" miles-bridge)
"$here/../make_env.sh" miles-v0.2.1 "$@"
python3 -m uv --directory "$project/pins" pip install -q --no-config --python "$python" -c frameworks.txt \
  --no-deps diffusers nvidia-modelopt peft
echo "$bridge/src" >"$("$python" -c 'import sysconfig; print(sysconfig.get_path("purelib"))')/bridge.pth"
