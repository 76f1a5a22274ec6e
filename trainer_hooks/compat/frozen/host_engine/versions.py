"""Record the newest weight version of a run, so that a restarted server does not serve older weights."""

from __future__ import annotations

from typing import Protocol

_NAMESPACE = b"megatron_rollout"


class Versions(Protocol):
    def newest(self) -> int | None: ...

    def took(self, version: int) -> None: ...


class RunVersion:
    """Keeps one model's version in Ray's key-value store, where it survives the death of any actor."""

    def __init__(self, model: str) -> None:
        import ray

        self._key = f"{ray.get_runtime_context().get_job_id()}/{model}".encode()

    def newest(self) -> int | None:
        from ray.experimental.internal_kv import _internal_kv_get

        value = _internal_kv_get(self._key, namespace=_NAMESPACE)
        return None if value is None else int(value)

    def took(self, version: int) -> None:
        from ray.experimental.internal_kv import _internal_kv_put

        if version > (self.newest() or 0):
            _internal_kv_put(self._key, str(version).encode(), overwrite=True, namespace=_NAMESPACE)
