"""`/metrics`: our own Prometheus series, and those of SGLang that dashboards read. The manual lists these tables."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from operator import attrgetter
from typing import NamedTuple

from prometheus_client import CONTENT_TYPE_LATEST, CollectorRegistry, Counter, Histogram, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector
from starlette.requests import Request
from starlette.responses import Response

from megatron_rollout.engine.counters import Counters
from megatron_rollout.http.calls import Frontend
from megatron_rollout.http.leader import EngineStatus
from megatron_rollout.types import DraftCounts, GenerationOutput

_BUCKETS_S = (0.01, 0.05, 0.1, 0.5, 1, 2, 5, 10, 30, 60, 120, 300, 600, 1800)
_TOKEN_BUCKETS_S = (0.002, 0.005, 0.01, 0.015, 0.02, 0.03, 0.05, 0.1, 0.2, 0.5, 1)
#: Throughput is measured since an earlier scrape that is at least this many seconds old.
_THROUGHPUT_S = 1.0


class _Scrape(NamedTuple):
    """A snapshot of the server from which all metrics of one `/metrics` reply are read."""

    status: EngineStatus
    frontend: Frontend
    throughput: float
    hit_rate: float
    drafts: DraftCounts

    @property
    def version(self) -> int:
        """The weight version. If its label is no number, this is the engine's own count."""
        shown = self.frontend.client.versions.number_or_label(self.status.weight_version)
        return shown if isinstance(shown, int) else self.status.weight_version or -1

    @property
    def queued(self) -> int:
        return self.status.waiting_requests + self.frontend.in_flight.arriving

    @property
    def held(self) -> int:
        return min(self.status.counters.held_requests, self.status.waiting_requests)  # An abort may have ended them.


#: A series' name, its description and how to read it. It is a counter if its name ends in "_total", and else a gauge.
_Series = tuple[str, str, Callable[[_Scrape], float]]

_OURS: list[_Series] = [
    ("serving", "1 if the server takes requests", lambda s: not s.status.reason),
    ("weight_version", "Version of the weights, -1 before any", lambda s: s.version),
    ("running_requests", "Samples in the engine's batch", lambda s: s.status.running_requests),
    ("waiting_requests", "Samples queued", lambda s: s.queued),
    ("held_requests", "Queued samples that wait so that conversations stay cached", lambda s: s.held),
    ("outstanding_tokens", "Tokens that samples in flight may still need", lambda s: s.status.outstanding_tokens),
    ("kv_usage_ratio", "Fraction of the KV cache in use", lambda s: s.status.kv_usage),
    ("http_samples_in_flight", "Samples of HTTP calls in flight", lambda s: s.frontend.samples_in_flight),
    ("generated_tokens_total", "Tokens sampled", lambda s: s.status.counters.generated_tokens),
    ("prompt_tokens_total", "Tokens of prompts processed", lambda s: s.status.prompt_tokens),
    *((f"{name}_total", text, attrgetter(f"status.counters.{name}")) for name, text in Counters.descriptions().items()),
    ("sample_tokens_total", "Tokens of finished samples", lambda s: s.frontend.finished_tokens),
    ("http_disconnects_total", "Calls aborted because their client disconnected", lambda s: s.frontend.disconnects),
]
_SGLANGS: list[_Series] = [
    ("num_running_reqs", "Samples in the engine's batch", lambda s: s.status.running_requests),
    ("num_queue_reqs", "Samples queued", lambda s: s.queued),
    ("gen_throughput", "Tokens sampled per second since the last scrape", lambda s: s.throughput),
    ("token_usage", "Fraction of the KV cache in use", lambda s: s.status.kv_usage),
    ("cache_hit_rate", "Fraction of all prompt tokens that were cached", lambda s: s.hit_rate),
    ("prompt_tokens_total", "Tokens of prompts processed", lambda s: s.status.prompt_tokens),
    ("generation_tokens_total", "Tokens of finished samples", lambda s: s.frontend.finished_tokens),
    ("num_requests_total", "Samples finished", lambda s: s.frontend.finished.total()),
    ("num_aborted_requests_total", "Samples aborted", lambda s: s.frontend.finished["abort"]),
]
_DRAFTS: list[_Series] = [
    ("accept_length", "Tokens per decode step, over all finished samples", lambda s: s.drafts.tokens_per_step),
    ("accept_rate", "Fraction of draft tokens accepted in all finished samples", lambda s: s.drafts.accept_rate),
    ("num_steps", "Maximum draft tokens per step", lambda s: s.status.max_draft_tokens),
    ("num_draft_tokens", "Maximum verified tokens per step", lambda s: s.status.max_draft_tokens + 1),
    ("verify_calls_total", "Decode steps of finished samples", lambda s: s.drafts.steps),
]
#: The tables by the prefix of their names.
_TABLES = {"megatron_rollout_": _OURS, "sglang:": _SGLANGS, "sglang:spec_": _DRAFTS}
#: The series with labels: name, description and labels.
_SAMPLES = "megatron_rollout_samples_total", "Samples finished", ("finish_reason",)
_REQUESTS = "megatron_rollout_http_requests_total", "HTTP requests handled", ("route", "status")
_SECONDS = (
    "megatron_rollout_http_request_seconds",
    "Seconds until the response starts, or until a stream's first event",
    ("route",),
)
#: The histograms `sglang:NAME_seconds`.
_LATENCIES = (
    ("e2e_request_latency", "Seconds from a call's arrival to a sample's end", _BUCKETS_S),
    ("time_to_first_token", "Seconds from a call's arrival to a sample's first token", _BUCKETS_S),
    ("time_per_output_token", "Mean seconds between two tokens of a sample", _TOKEN_BUCKETS_S),
    ("inter_token_latency", "The same as time_per_output_token", _TOKEN_BUCKETS_S),
)


def all_series() -> list[tuple[str, str, str, tuple[str, ...]]]:
    """Return the type, name, description and labels of every series."""
    series: list[tuple[str, str, str, tuple[str, ...]]] = [
        ("counter" if name.endswith("_total") else "gauge", prefix + name, text, ())
        for prefix, table in _TABLES.items()
        for name, text, _ in table
    ]
    series += [("counter", *_SAMPLES), ("counter", *_REQUESTS), ("histogram", *_SECONDS)]
    return series + [("histogram", f"sglang:{name}_seconds", text, ()) for name, text, _ in _LATENCIES]


class Metrics(Collector):
    """Serves `/metrics` from a separate registry, because several apps may run in one process."""

    def __init__(self, frontend: Frontend) -> None:
        self._frontend = frontend
        self._registry = CollectorRegistry(auto_describe=False)
        self._registry.register(self)
        self.requests = Counter(*_REQUESTS, registry=self._registry)
        self.seconds = Histogram(*_SECONDS, buckets=_BUCKETS_S, registry=self._registry)
        self._latencies = {
            name: Histogram(f"sglang:{name}_seconds", text, buckets=buckets, registry=self._registry)
            for name, text, buckets in _LATENCIES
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
        return Response(generate_latest(self._registry), media_type=CONTENT_TYPE_LATEST)

    def collect(self) -> Iterator[Metric]:
        status = self._frontend.client.status()
        now, sampled_tokens = time.monotonic(), status.counters.sampled_tokens
        then, tokens = self._scraped
        if now - then >= _THROUGHPUT_S:
            self._throughput = (sampled_tokens - tokens) / (now - then)
            self._scraped = now, sampled_tokens
        hit_rate = self._cached_tokens / max(1, self._prompt_tokens)
        scrape = _Scrape(status, self._frontend, self._throughput, hit_rate, status.counters.drafts)
        for prefix, table in _TABLES.items():
            if table is _DRAFTS and not status.max_draft_tokens:
                continue
            for name, text, read in table:
                family = CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily
                yield family(prefix + name, text, value=float(read(scrape)))
        name, text, labels = _SAMPLES
        samples = CounterMetricFamily(name, text, labels=labels)
        for reason, count in self._frontend.finished.items():
            samples.add_metric([reason], count)
        yield samples
