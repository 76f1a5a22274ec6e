#!/usr/bin/env bash
# with_megatron.sh VERSION [PYTEST_ARGUMENT ...]
# Runs tests with another release of megatron-core, without changing the active environment. Without arguments, it runs
# those that depend most on megatron-core's internals.
set -euo pipefail
[[ $# -ge 1 ]] || { sed -n 2p "$0" >&2; exit 2; }
cd "$(dirname "$0")/.."
target=$(mktemp -d)
trap 'rm -r "$target"' EXIT
"${UV:-uv}" pip install -q --no-config --no-deps --python "$(command -v python)" --target "$target" "megatron-core==$1"
shift
[[ $# -ge 1 ]] || set -- -m "not slow and not e2e" tests/fast/patches/test_megatron_core.py \
  tests/fast/engine/test_{prefix_cache,routed_experts}.py \
  tests/fast/training/test_trainer_state.py::test_a_resumed_trainer_continues_bitwise
PYTHONPATH=$target${PYTHONPATH:+:$PYTHONPATH} python -m pytest "$@"
