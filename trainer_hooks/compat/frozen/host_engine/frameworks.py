"""`HostEngine` with the method signatures of slime and of Miles."""

from __future__ import annotations

from typing import Any

from trainer_hooks.compat.frozen.host_engine.engine import HostEngine, Unsupported

_LORA = "this deprecated class serves no LoRA adapters; use python -m trainer_hooks.miles, or --lora-train-only"


class SlimeEngine(HostEngine):
    """Released as `trainer_hooks.slime.MegatronEngine`."""

    def init(
        self,
        dist_init_addr: str,
        port: int,
        nccl_port: int | None,
        host: str | None = None,
        disaggregation_bootstrap_port: int | None = None,
        router_ip: str | None = None,
        router_port: int | None = None,
    ) -> None:
        if getattr(self.args, "rollout_external", False):
            self.take_cell(str(host), port, router_ip, router_port)
        else:
            self.start_cell(dist_init_addr, port, host, router_ip, router_port)

    def get_url(self) -> str | None:
        return self.url

    def pause_generation(self) -> Any:
        return self.pause("abort")

    def release_memory_occupation(self) -> Any:
        return self.release_memory(None)

    def update_weights_from_distributed(
        self,
        names: Any,
        dtypes: Any,
        shapes: Any,
        group_name: str,
        flush_cache: bool = False,
        weight_version: str | None = None,
        load_format: str | None = None,
    ) -> Any:
        return self.update_from_distributed(
            names,
            dtypes,
            shapes,
            weight_version,
            group_name=group_name,
            flush_cache=flush_cache,
            load_format=load_format,
        )

    def post_process_weights(
        self, restore_weights_before_load: bool = False, post_process_quantization: bool = False
    ) -> Any:
        return self._post("/post_process_weights", {})


class MilesEngine(HostEngine):
    """Released as `trainer_hooks.miles.MegatronEngine`."""

    def init(
        self,
        dist_init_addr: str,
        port: int,
        nccl_port: int,
        host: str | None = None,
        disaggregation_bootstrap_port: int | None = None,
        router_ip: str | None = None,
        router_port: int | None = None,
        engine_info_bootstrap_port: int | None = None,
    ) -> None:
        self.start_cell(dist_init_addr, port, host, router_ip, router_port)

    def get_topology_info(self) -> dict[str, Any]:
        gpus = [] if self.base_gpu_id is None else [self.base_gpu_id + i for i in range(self.gpus_here)]
        return {
            "url": self.url,
            "node_ip": self._get_current_node_ip_and_free_port()[0],
            "gpu_ids": gpus,
            "gpu_uuids": [None] * len(gpus),
            "worker_type": self.worker_type,
            "node_rank": self.node_rank,
        }

    def pause_generation(self, mode: str = "retract") -> Any:
        return self.pause(mode)

    def release_memory_occupation(self, tags: list[str] | None = None) -> Any:
        return self.release_memory(tags)

    def begin_weight_update(self, selector: str = "all") -> Any:
        return self._post("/begin_weight_update", {"selector": selector})

    def end_weight_update(self) -> Any:
        return self._post("/end_weight_update", {})

    def update_weights_from_distributed(
        self,
        names: Any,
        dtypes: Any,
        shapes: Any,
        group_name: str,
        flush_cache: bool = False,
        weight_version: str | None = None,
        selector: str = "all",
    ) -> Any:
        return self.update_from_distributed(
            names, dtypes, shapes, weight_version, group_name=group_name, flush_cache=flush_cache
        )

    def update_weights_from_tensor(
        self,
        serialized_named_tensors: list[str],
        load_format: str | None = None,
        flush_cache: bool = False,
        weight_version: str | None = None,
        selector: str = "all",
    ) -> Any:
        return super().update_weights_from_tensor(serialized_named_tensors, load_format, flush_cache, weight_version)

    def check_weights(
        self, action: str, allow_quant_error: bool = False, selector: str = "all", skip_list: list[str] | None = None
    ) -> Any:
        return super().check_weights(action)

    def load_lora_adapter_from_tensors(self, *args: Any, **kwargs: Any) -> Any:
        raise Unsupported(_LORA)

    def load_lora_adapter_from_distributed(self, *args: Any, **kwargs: Any) -> Any:
        raise Unsupported(_LORA)

    def unload_lora_adapter(self, lora_name: str) -> Any:
        raise Unsupported(_LORA)
