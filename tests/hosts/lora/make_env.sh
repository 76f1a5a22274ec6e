#!/usr/bin/env bash
# make_env.sh DIR CHECKOUT
# Makes DIR, an environment of Miles as ../make_env.sh does, with megatron-bridge, through which Miles builds a LoRA model.
# Miles pins a fork that is no package. 0.3.1 is the newest release that imports beside the tested Megatron.
# PEFT loads the saved adapters.
set -euo pipefail
[[ $# == 2 ]] || { sed -n 2p "$0" >&2; exit 2; }
here=$(cd "$(dirname "$0")" && pwd)
python=$(realpath -m "$1")/bin/python
"$here/../make_env.sh" miles "$1" "$2"
python3 -m uv --directory / pip install -q --python "$python" --no-deps --reinstall megatron-bridge==0.3.1 datasets==4.4.1 peft==0.22.0
python3 "$here/prepare_bridge.py" "$("$python" -c 'import sysconfig; print(sysconfig.get_path("purelib"))')"
