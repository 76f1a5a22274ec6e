"""A real server on a tiny vision-language model, a trainer's calls to it, and the logprobs that it must report."""

import base64
import contextlib
import copy
import http.client
import json
import pickle
import shutil
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import urlsplit

import httpx
import torch
from safetensors.torch import load_file, save_file
from tiny_vlms import Reference, make_vlm

WAIT_S = 120
TOLERANCE = 1e-3
#: What `_start` keeps in each rank's process.
running = {}


class Policies:
    """Three sets of weights, of which version v has number v % 3, and the adapters "a" and "b"."""

    def __init__(self, directory):
        first = make_vlm("qwen3_vl", directory / "0")
        generator = torch.Generator().manual_seed(0)

        def noise(*shape):
            return torch.randn(shape, generator=generator)

        initial = load_file(Path(first, "model.safetensors"))
        language = {name: tensor for name, tensor in initial.items() if "visual" not in name}
        self.paths = [first, *(str(shutil.copytree(first, directory / name)) for name in "12")]
        self.weights = [language, *({n: t + 0.03 * noise(*t.shape) for n, t in language.items()} for _ in "12")]
        for path, weights in zip(self.paths[1:], self.weights[1:], strict=True):
            save_file(initial | weights, Path(path, "model.safetensors"), metadata={"format": "pt"})
        adapted = {
            name: tensor.shape
            for name, tensor in language.items()
            if name.endswith(("v_proj.weight", "down_proj.weight"))
        }
        self.adapters = {
            adapter: {
                name: (0.2 * noise(4, columns), 0.2 * noise(rows, 4)) for name, (rows, columns) in adapted.items()
            }
            for adapter in "ab"
        }
        self._reference = Reference(first)
        self._models = {}
        for number, weights in enumerate(self.weights):
            for adapter in ("", "a", "b"):
                merged = weights | {
                    name: weights[name] + b @ a for name, (a, b) in self.adapters.get(adapter, {}).items()
                }
                self._models[number, adapter] = model = copy.deepcopy(self._reference.model)
                assert not model.load_state_dict(merged, strict=False).unexpected_keys

    def logprobs(self, ids, images, adapter, versions):
        """Return transformers' logprobs of `ids[1:]`, if the weights of `versions[i]` processed position i."""
        numbers = torch.tensor(versions) % 3

        def by_position(name):
            def hook(module, inputs, output):
                for number in numbers.unique().tolist():
                    own = self._models[number, adapter].get_submodule(name)(*inputs)
                    output[:, numbers == number] = own[:, numbers == number]

            return hook

        with contextlib.ExitStack() as hooks:
            for name, module in self._reference.model.named_modules():
                if f"{name}.weight" in self.weights[0]:
                    hooks.enter_context(module.register_forward_hook(by_position(name)))
            return self._reference.logprobs(ids, images)

    def error(self, sample, images, adapter):
        """Return the largest error of a sample's logprobs, for the versions that it reports.

        Across an update, a sample keeps its KV cache or has it recomputed. So each token may follow a recomputation
        with any version up to its own.
        """
        if not sample.logprobs:
            return 0.0
        ids, first = [*sample.prompt_ids, *sample.ids], len(sample.prompt_ids) - 1
        own = torch.tensor([max(v for start, v in sample.versions if start <= i) for i in range(len(sample.ids))])
        errors = []
        for _, recomputed in sample.versions:
            versions = [recomputed] * first + own.clamp(min=recomputed).tolist() + [recomputed]
            expected = self.logprobs(ids, images, adapter, versions)[first:]
            errors.append((expected - torch.tensor(sample.logprobs)).abs().masked_fill(own < recomputed, torch.inf))
        return float(torch.stack(errors).amin(0).max().nan_to_num(torch.inf))


def _start(rank, world, checkpoint, options):
    from megatron_ranks import build_rank, start_loop
    from transformers import AutoTokenizer

    from megatron_rollout.distributed.ports import FrontendSettings, bind_socket
    from megatron_rollout.http.app import build_app, serve
    from megatron_rollout.http.leader import LeaderClient

    settings = FrontendSettings(request_timeout_s=options.pop("request_timeout_s", None))
    limits = dict(max_sequence_length=320, max_requests=32, max_tokens=8192, kv_cache_management_mode="recompute")
    tokenizer = AutoTokenizer.from_pretrained(checkpoint)
    rollout = build_rank(checkpoint, tp=world, tokenizer=tokenizer, releasable_weights=True, **limits | options)
    running["loop"] = start_loop(rollout)
    if rank == 0:
        running["app"] = build_app(LeaderClient(running["loop"]), settings)
        running["server"] = serve(running["app"], bind_socket("127.0.0.1"))
        return running["server"].url


def _stop(rank, world):
    if rank == 0:
        running["loop"].abort(None)
        running["server"].stop(WAIT_S)
        running["loop"].call("exit")
    running["loop"].join(WAIT_S)
    running.clear()


@contextlib.contextmanager
def live_server(pool, policies, **options):
    """Serve version 0 with one TP rank per process of `pool`, and yield a `Trainer`."""
    url = pool.run(_start, policies.paths[0], options)[0]
    try:
        with httpx.Client(base_url=url, trust_env=False, timeout=WAIT_S) as client:
            yield Trainer(client, policies)
    finally:
        pool.run(_stop)


def _payload(tensors):
    return {"serialized_named_tensors": [base64.b64encode(pickle.dumps(tensors)).decode()]}


class Trainer:
    """Makes the control calls of an RL framework. `version` is the newest one that it has begun to send."""

    def __init__(self, client, policies):
        self.http, self.policies, self.version = client, policies, 0

    def post(self, path, status=200, **body):
        response = self.http.post(path, json=body)
        assert response.status_code == status, f"{path}: {response.text}"
        return response.json()

    def pause(self, mode):
        self.post("/pause_generation", mode=mode)

    def resume(self, status=200):
        self.post("/continue_generation", status)

    def buckets(self, count):
        """Return the next version's weights as `count` buckets for `send`."""
        self.version += 1
        named = list(self.policies.weights[self.version % 3].items())
        return [named[i::count] for i in range(count)]

    def send(self, bucket, status=200):
        self.post("/update_weights_from_tensor", status, weight_version=self.version, **_payload(bucket))

    def update_from_disk(self):
        self.version += 1
        path = self.policies.paths[self.version % 3]
        self.post("/update_weights_from_disk", model_path=path, weight_version=self.version)

    def load_adapter(self, name):
        matrices = {
            f"{weight.removesuffix('.weight')}.lora_{letter}.weight": matrix
            for weight, pair in self.policies.adapters[name].items()
            for letter, matrix in zip("AB", pair, strict=True)
        }
        config = {"r": 4, "lora_alpha": 4}
        self.post("/load_lora_adapter_from_tensors", lora_name=name, config_dict=config, **_payload(matrices))

    def unload_adapter(self, name):
        self.post("/unload_lora_adapter", lora_name=name)

    def load(self):
        return self.http.get("/get_load").json()[0]["num_reqs"]

    def health(self):
        return self.http.get("/health").status_code


@dataclass
class Sample:
    """One sample of a reply on any route. `versions` has (first token, version), and `endings` each finish reason."""

    prompt_ids: list = field(default_factory=list)
    ids: list = field(default_factory=list)
    logprobs: list = field(default_factory=list)
    versions: list = field(default_factory=list)
    prompt_logprobs: list = field(default_factory=list)
    endings: list = field(default_factory=list)


class Call:
    """A generation call in stages. Once it is constructed, the server has its headers and waits for its body."""

    def __init__(self, url, path, body):
        if path == "/generate":
            body = {"return_logprob": True, "return_prompt_token_ids": True} | body
        self.path, self.body, self._data = path, body, json.dumps(body).encode()
        self._connection = http.client.HTTPConnection(urlsplit(str(url)).netloc, timeout=WAIT_S)
        self._connection.putrequest("POST", path)
        for header in (
            ("content-type", "application/json"),
            ("content-length", len(self._data)),
            ("expect", "100-continue"),
        ):
            self._connection.putheader(*header)
        self._connection.endheaders()
        assert self._connection.sock.recv(100).startswith(b"HTTP/1.1 100")

    def send(self):
        self._connection.send(self._data)
        return self

    def finish(self):
        """Wait for the reply. Set `status`, and `message` or `samples`."""
        with contextlib.closing(self._connection):
            response = self._connection.getresponse()
            text = response.read().decode()
        self.status, self.message = response.status, ""
        if self.status == 200 and self.body.get("stream"):
            *events, last = text.removesuffix("\n\n").split("\n\n")
            assert last == "data: [DONE]"
            events = [json.loads(event.removeprefix("data: ")) for event in events]
        else:
            reply = json.loads(text)
            events = [{"index": i} | one for i, one in enumerate(reply)] if isinstance(reply, list) else [reply]
        samples = {}
        for event in events:
            if "error" in event:
                self.status, self.message = event["error"]["code"], event["message"]
            for part in [] if "error" in event else event.get("choices", [event]):
                _read(samples.setdefault(part.get("index", 0), Sample()), part)
        self.samples = [sample for _, sample in sorted(samples.items())]
        return self


def _read(sample, part):
    sample.prompt_ids = part.get("prompt_token_ids", sample.prompt_ids)
    if meta := part.get("meta_info"):
        sample.ids = part["output_ids"]
        sample.logprobs = [entry[0] for entry in meta["output_token_logprobs"]]
        sample.prompt_logprobs = [entry[0] for entry in meta.get("input_token_logprobs", [])[1:]]
        sample.versions = [
            (span["start"], int(span["version"].replace("default", "0"))) for span in meta.get("weight_versions", [])
        ]
        sample.endings += [meta["finish_reason"]["type"]] if meta["finish_reason"] else []
    else:
        sample.ids += part["generation_token_ids"]
        sample.logprobs += part["generation_log_probs"]
        sample.versions = [tuple(span) for span in part.get("weight_versions", [])]
        sample.endings += [part["finish_reason"]] if part["finish_reason"] else []
