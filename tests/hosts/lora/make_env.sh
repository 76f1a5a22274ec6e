#!/usr/bin/env bash
# make_env.sh DIR [CHECKOUT]
# Makes DIR, an environment of Miles v0.1.0 as ../make_env.sh does, with megatron-bridge, through which Miles builds a LoRA model.
# That package imports datasets, of which the framework's requirements resolve to too old a release.
set -euo pipefail
[[ $# == [12] ]] || { sed -n 2p "$0" >&2; exit 2; }
here=$(cd "$(dirname "$0")" && pwd)
python=$(realpath -m "$1")/bin/python
"$here/../make_env.sh" miles-v0.1.0 "$@"
python3 -m uv --directory "$here/../../../pins" pip install -q --no-config --python "$python" -c frameworks.txt \
  --no-deps --reinstall megatron-bridge datasets==4.4.1 peft
python3 "$here/prepare_bridge.py" "$("$python" -c 'import sysconfig; print(sysconfig.get_path("purelib"))')"
