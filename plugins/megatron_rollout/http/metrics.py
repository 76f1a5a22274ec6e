"""`/metrics`: our own Prometheus series, and those of SGLang that dashboards read."""

from __future__ import annotations

import time
from collections.abc import Iterator

from prometheus_client import CONTENT_TYPE_LATEST, CollectorRegistry, Counter, Histogram, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector
from starlette.requests import Request
from starlette.responses import Response

from megatron_rollout.http.calls import Frontend
from megatron_rollout.http.leader import EngineStatus
from megatron_rollout.types import GenerationOutput

_BUCKETS_S = (0.01, 0.05, 0.1, 0.5, 1, 2, 5, 10, 30, 60, 120, 300, 600, 1800)
_TOKEN_BUCKETS_S = (0.002, 0.005, 0.01, 0.015, 0.02, 0.03, 0.05, 0.1, 0.2, 0.5, 1)
#: The throughput covers the time since an earlier scrape, which is at least so many seconds ago.
_THROUGHPUT_S = 1.0


class Metrics(Collector):
    """Serves `/metrics` from a separate registry, because several apps may run in one process."""

    def __init__(self, frontend: Frontend) -> None:
        self._frontend = frontend
        self._registry = CollectorRegistry(auto_describe=False)
        self._registry.register(self)
        self.requests = Counter(
            "megatron_rollout_http_requests", "HTTP requests handled", ["route", "status"], registry=self._registry
        )
        self.seconds = Histogram(
            "megatron_rollout_http_request_seconds",
            "Seconds until the response starts, or until a stream's first event",
            ["route"],
            buckets=_BUCKETS_S,
            registry=self._registry,
        )
        self._latencies = {
            name: Histogram(f"sglang:{name}_seconds", text, buckets=buckets, registry=self._registry)
            for name, text, buckets in (
                ("e2e_request_latency", "Seconds from a call's arrival to a sample's end", _BUCKETS_S),
                ("time_to_first_token", "Seconds from a call's arrival to a sample's first token", _BUCKETS_S),
                ("time_per_output_token", "Mean seconds between two tokens of a sample", _TOKEN_BUCKETS_S),
                ("inter_token_latency", "The same as time_per_output_token", _TOKEN_BUCKETS_S),
            )
        }
        self._prompt_tokens = self._cached_tokens = 0
        self._scraped, self._throughput = (time.monotonic(), 0), 0.0
        frontend.on_finished = self._observe

    def _observe(self, output: GenerationOutput, latency_s: float) -> None:
        self._latencies["e2e_request_latency"].observe(latency_s)
        if output.output_ids:
            self._latencies["time_to_first_token"].observe(latency_s - output.decode_s)
            self._prompt_tokens += len(output.prompt_ids)
            self._cached_tokens += output.cached_tokens
        for name in ("time_per_output_token", "inter_token_latency") if len(output.output_ids) > 1 else ():
            self._latencies[name].observe(output.decode_s / (len(output.output_ids) - 1))

    async def scrape(self, frontend: Frontend, request: Request) -> Response:
        """Handle `/metrics` in the Prometheus text format."""
        return Response(generate_latest(self._registry), media_type=CONTENT_TYPE_LATEST)

    def collect(self) -> Iterator[Metric]:
        """Yield the engine's current gauges and counters."""
        frontend, status = self._frontend, self._frontend.client.status()
        version = -1 if status.weight_version is None else status.weight_version
        held = min(status.prefill.held_requests, status.waiting_requests)  # An abort may have ended them since.
        for name, text, value in (
            ("serving", "1 if the cell takes requests", not status.reason),
            ("weight_version", "Version of the weights, -1 before any", version),
            ("running_requests", "Samples in the engine's batch", status.running_requests),
            ("waiting_requests", "Samples queued", status.waiting_requests + frontend.in_flight.arriving),
            ("held_requests", "Queued samples that wait so that conversations stay cached", held),
            ("outstanding_tokens", "Tokens that samples in flight may still need", status.outstanding_tokens),
            ("kv_usage_ratio", "Share of the KV cache in use", status.kv_usage),
            ("http_samples_in_flight", "Samples of HTTP calls in flight", frontend.samples_in_flight),
        ):
            yield GaugeMetricFamily(f"megatron_rollout_{name}", text, value=float(value))
        for name, text, value in (
            ("generated_tokens", "Tokens sampled", status.generated_tokens),
            ("prompt_tokens", "Tokens of prompts processed", status.prompt_tokens),
            ("prefill_tokens", "Tokens prefilled, without those from the prefix cache", status.prefill.tokens),
            ("repeated_prefill_tokens", "Prefilled tokens that were computed before", status.prefill.repeated_tokens),
            ("sample_tokens", "Tokens of finished samples", frontend.finished_tokens),
            ("http_disconnects", "Calls aborted because their client disconnected", frontend.disconnects),
        ):
            yield CounterMetricFamily(f"megatron_rollout_{name}", text, value=float(value))
        samples = CounterMetricFamily("megatron_rollout_samples", "Samples finished", labels=["finish_reason"])
        for reason, count in frontend.finished.items():
            samples.add_metric([reason], count)
        yield samples
        yield from self._sglang_series(status)

    def _sglang_series(self, status: EngineStatus) -> Iterator[Metric]:
        frontend, now = self._frontend, time.monotonic()
        then, tokens = self._scraped
        if now - then >= _THROUGHPUT_S:
            self._throughput = (status.sampled_tokens - tokens) / (now - then)
            self._scraped = now, status.sampled_tokens
        hit_rate = self._cached_tokens / max(1, self._prompt_tokens)
        for name, text, value in (
            ("num_running_reqs", "Samples in the engine's batch", status.running_requests),
            ("num_queue_reqs", "Samples queued", status.waiting_requests + frontend.in_flight.arriving),
            ("gen_throughput", "Tokens sampled per second since the last scrape", self._throughput),
            ("token_usage", "Share of the KV cache in use", status.kv_usage),
            ("cache_hit_rate", "Share of all prompt tokens that were cached", hit_rate),
        ):
            yield GaugeMetricFamily(f"sglang:{name}", text, value=float(value))
        for name, text, value in (
            ("prompt_tokens", "Tokens of prompts processed", status.prompt_tokens),
            ("generation_tokens", "Tokens of finished samples", frontend.finished_tokens),
            ("num_requests", "Samples finished", frontend.finished.total()),
            ("num_aborted_requests", "Samples aborted", frontend.finished["abort"]),
        ):
            yield CounterMetricFamily(f"sglang:{name}", text, value=float(value))
        if steps := frontend.client.spec.engine.draft_tokens:
            drafts = status.drafts
            for name, text, value in (
                ("accept_length", "Tokens per decode step, over all finished samples", drafts.tokens_per_step),
                ("accept_rate", "Share of draft tokens accepted, over all finished samples", drafts.accept_rate),
                ("num_steps", "Most draft tokens per step", steps),
                ("num_draft_tokens", "Most verified tokens per step", steps + 1),
            ):
                yield GaugeMetricFamily(f"sglang:spec_{name}", text, value=float(value))
            yield CounterMetricFamily(
                "sglang:spec_verify_calls", "Decode steps of finished samples", value=drafts.steps
            )
