#!/usr/bin/env bash
# make_oldest_env.sh DIR
# Makes DIR, an environment of this checkout with its test tools on the oldest stack: Python 3.12 and the versions of
# pins/gpu.txt, which install.py gives the rollout servers. It leaves out FlashAttention.
set -euo pipefail
[[ $# == 1 ]] || { sed -n 2p "$0" >&2; exit 2; }
project=$(cd "$(dirname "$0")/.." && pwd)
environment=$(realpath -m "$1")
outside=$(mktemp -d) # Inside the checkout, uv would apply the checkout's newer pins.
trap 'rm -r "$outside"' EXIT
cp "$project/pins/gpu.txt" "$outside"
python3 -m uv --directory "$outside" venv -q --allow-existing --python 3.12 "$environment"
python3 -m uv --directory "$outside" pip install -q --python "$environment" -c gpu.txt -e "$project[dev]"
