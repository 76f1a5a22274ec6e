"""A seeded mix of scoring, turns, streams, aborts, updates, adapters and images against one live server.

Agents and a trainer call the server from threads. Afterwards, every reply is compared with transformers, on the weights of
the version that it names. A seed fixes the requests' draws, but not their timing.
"""

import base64
import collections
import json
import pickle
import random
import shutil
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

import torch
from drafts import ModelWithHead
from safetensors.torch import load_file, save_file
from tiny_models import load_reference, make_model
from tiny_vlms import END, PAD, START, Reference, make_vlm, picture

TOLERANCE = 3e-3
_AGENTS = 12
_UPDATES = "in_place", "retract", "abort", "sleep", "unpaused"


class Policies:
    """Two sets of weights, each with and without an adapter. `family` may begin with "vlm:" or "mtp:".

    Attributes:
        of_version: For each weight version, the number of its weights and whether it has the adapter.
    """

    def __init__(self, family, directory):
        kind, _, name = family.rpartition(":")
        self.has_images = kind == "vlm"
        if kind == "mtp":
            first = ModelWithHead(name, directory).path
        else:
            first = (make_vlm if self.has_images else make_model)(name, directory / "0")
        weights = load_file(Path(first, "model.safetensors"))
        self.adapter = {
            name: (0.1 * torch.randn(4, weight.shape[1]), 0.1 * torch.randn(len(weight), 4))
            for name, weight in weights.items()
            if name.endswith(("o_proj.weight", "lm_head.weight")) and ".2." not in name and "mtp" not in name
        }
        changed = {name: w + 0.02 * torch.randn_like(w) for name, w in weights.items() if "visual" not in name}
        self.paths, self._models, self.of_version = [], {}, {0: (0, False)}
        for number, own in enumerate((weights, weights | changed)):
            merged = own | {name: own[name] + b @ a for name, (a, b) in self.adapter.items()}
            for adapted, tensors in (False, own), (True, merged):
                path = shutil.copytree(first, directory / f"{number}-{adapted}")
                save_file(tensors, path / "model.safetensors", metadata={"format": "pt"})
                self._models[number, adapted] = Reference(path) if self.has_images else load_reference(path)
            self.paths.append(str(directory / f"{number}-False"))

    @torch.no_grad()
    def logits(self, version, ids, images):
        """Return [tokens, vocabulary]."""
        model = self._models[self.of_version[version]]
        if not self.has_images:
            return model(torch.tensor([ids])).logits[0]
        seen = []
        with model.model.lm_head.register_forward_hook(lambda module, inputs, output: seen.append(output[0])):
            model.logprobs(ids, images)
        return seen[0]


class Exchange(NamedTuple):
    """One sample's reply. `began` is the newest version whose update had ended before the call."""

    body: dict
    reply: dict
    began: int


class Mix:
    """The traffic for one server.

    Attributes:
        counts: How often each kind of event has happened, once `problems` has run.
    """

    def __init__(self, http, policies, seed):
        self._http, self._policies, self._rng = http, policies, random.Random(seed)
        self._stems = [self._rng.choices(range(1, 120), k=100) for _ in range(2)]
        self._pictures = [picture(32, 24, number) for number in range(3)] if policies.has_images else []
        self._stop = threading.Event()
        self._exchanges = []
        self._settled, self._adapter = 0, None
        self._recomputed = set()  # No keys of older weights outlive the updates to these versions.
        self.counts = collections.Counter()

    def run(self, updates):
        """Let the agents work until the trainer has made so many updates. Raises what any of them raises."""
        with ThreadPoolExecutor(2 * _AGENTS) as self._threads:
            agents = [self._threads.submit(self._agent, random.Random(self._rng.random())) for _ in range(_AGENTS)]
            try:
                modes = []
                for version in range(1, updates + 1):
                    self._await_replies(agents)
                    modes = modes or self._rng.sample(_UPDATES, len(_UPDATES))
                    self._update(version, modes.pop())
                self._await_replies(agents)
            finally:
                self._stop.set()
            for agent in agents:
                agent.result()

    def _await_replies(self, agents):
        """Wait for some more replies. The client's timeout ends an agent that gets none."""
        wanted = len(self._exchanges) + self._rng.randint(5, 35)
        while len(self._exchanges) < wanted and not any(agent.done() for agent in agents):
            time.sleep(0.005)

    def _post(self, path, **body):
        response = self._http.post(path, json=body)
        assert response.status_code == 200, (path, response.text)

    def _update(self, version, mode):
        policies = self._policies
        number, adapted = policies.of_version[version - 1]
        number, adapted = 1 - number, (adapted != (self._rng.random() < 0.25)) and mode != "unpaused"
        policies.of_version[version] = number, adapted
        self.counts[f"update {mode}"] += 1
        if mode != "unpaused":
            self._post("/pause_generation", mode="retract" if mode == "sleep" else mode)
        if mode == "sleep":
            self._post("/release_memory_occupation")
            self._post("/resume_memory_occupation")
        self._adapter = "a" if adapted else None
        self._post("/update_weights_from_disk", model_path=policies.paths[number], weight_version=version)
        if adapted:
            tensors = {
                f"{name.removesuffix('.weight')}.lora_{letter}.weight": matrix
                for name, pair in policies.adapter.items()
                for letter, matrix in zip("AB", pair, strict=True)
            }
            payload = [base64.b64encode(pickle.dumps(tensors)).decode()]
            fields = dict(lora_name="a", config_dict=dict(r=4, lora_alpha=4), serialized_named_tensors=payload)
            self._post("/load_lora_adapter_from_tensors", **fields)
        if mode in ("retract", "abort", "sleep"):
            self._recomputed.add(version)
        self._post("/continue_generation")
        self._settled = version

    def _agent(self, rng):
        while not self._stop.is_set():
            self._conversation(rng)

    def _conversation(self, rng):
        def text(most, least=1):  # A small alphabet gives n-grams something to draft.
            return rng.choices(range(1, rng.choice((4, 120))), k=rng.randint(least, most))

        ids, images, scored_to = rng.choice(self._stems)[: rng.choice((0, 16, 33, 100))] + text(30), [], 0
        for _ in range(rng.randint(1, 6)):
            if self._pictures and rng.random() < 0.4:
                images = [*images, rng.choice(self._pictures)]
                ids = [*ids, START, *[PAD] * 12, END, *text(3)]
            if len(ids) > 230 or self._stop.is_set():
                return
            body, began = self._body(rng, ids, images, scored_to), self._settled
            replies = self._call(rng, body)
            self._exchanges.extend([Exchange(body, reply, began) for reply in replies])
            if not replies or "output_ids" not in replies[0]:
                return
            if rng.random() < 0.9:
                ids = ids + replies[0]["output_ids"]
            scored_to, ids = len(ids), ids + text(30, 9)
            time.sleep(rng.choice((0, 0, 0.02)))

    def _body(self, rng, ids, images, scored_to):
        sampling = dict(max_new_tokens=rng.choice((0, 0, 1, 2, 7, 20, 40)), ignore_eos=True, n=rng.choice((1, 1, 1, 3)))
        sampling |= dict(temperature=rng.choice((0, 0, 0.7, 1)), sampling_seed=rng.getrandbits(32))
        if self._pictures:
            sampling["logit_bias"] = dict.fromkeys(range(START, START + 4), -100)
        if rng.random() < 0.2:
            sampling["stop_token_ids"] = rng.sample(range(120), 6)
        new_part = max(0, scored_to - 1)
        start = rng.choice((-1, -1, 0, new_part, new_part, len(ids) - 1, len(ids), rng.randrange(len(ids))))
        body = dict(input_ids=ids, sampling_params=sampling, return_logprob=True, logprob_start_len=start)
        body |= dict(top_logprobs_num=rng.choice((0, 0, 3)), rid=f"r{rng.getrandbits(60)}")
        body |= dict(image_data=images or None, lora_path=self._adapter)
        if 0 <= start < len(ids) and rng.random() < 0.3:
            body["token_ids_logprob_positions"] = [rng.sample(range(120), rng.randint(0, 2)) for _ in ids]
        return body

    def _call(self, rng, body):
        """Return the replies to a call, which may be aborted, streamed, or left after its first event."""

        def abort_after(seconds):
            time.sleep(seconds)
            self._post("/abort_request", rid=body["rid"])

        fate = rng.random()
        if fate > 0.8 and body["sampling_params"]["n"] == 1:
            with self._http.stream("POST", "/generate", json=body | {"stream": True}) as response:
                lines = (line for line in response.iter_lines() if line and line != "data: [DONE]")
                if fate > 0.96:
                    next(lines)
                    return []
                *_, last = lines
                return [json.loads(last.removeprefix("data: "))]
        aborting = self._threads.submit(abort_after, 0.15 * rng.random()) if fate < 0.08 else None
        replies = self._http.post("/generate", json=body).json()
        if aborting:
            aborting.result()
        return replies if isinstance(replies, list) else [replies]

    def problems(self):
        """Return what is wrong with the replies."""
        found = []
        for exchange in self._exchanges:
            body, reply, _ = exchange
            if "meta_info" not in reply:
                if "lora_path" not in reply["message"]:  # The adapter may have changed since the call was made.
                    found.append(reply["message"])
                continue
            meta = reply["meta_info"]
            self.counts.update(samples=1, hits=meta["cached_tokens"] > 0, preempted=meta["num_retractions"] > 0)
            self.counts[meta["finish_reason"]["type"]] += 1
            shown = f"{len(body['input_ids'])} tokens from {body['logprob_start_len']}, {body['sampling_params']}"
            found += [f"{one}: {shown}" for one in (*self._wrong_tokens(exchange), *self._wrong_scores(exchange))]
        return found

    def _wrong_tokens(self, exchange):
        body, reply, began = exchange
        meta, prompt, new, sampling = (
            reply["meta_info"],
            body["input_ids"],
            reply["output_ids"],
            body["sampling_params"],
        )
        if meta["finish_reason"]["type"] == "length" and len(new) != sampling["max_new_tokens"]:
            yield "a wrong length"
        is_scored = 0 <= body["logprob_start_len"] < len(prompt)
        for index, span in enumerate(meta["weight_versions"]):
            version, part = int(span["version"].replace("default", "0")), slice(span["start"], span["end"])
            may_keep_old_keys = index or (version > began and not is_scored)
            if may_keep_old_keys and version not in self._recomputed:
                continue
            logits = self._policies.logits(version, prompt + new, body["image_data"])[len(prompt) - 1 : -1][part]
            rows = (logits / (sampling["temperature"] or 1)).log_softmax(-1)
            errors = [_error(rows, [[entry] for entry in meta["output_token_logprobs"][part]])]
            if body["top_logprobs_num"]:
                errors.append(_top_error(rows, meta["output_top_logprobs"][part], body["top_logprobs_num"]))
            if not sampling["temperature"] and "logit_bias" not in sampling:
                errors.append(float((rows.amax(1) - rows[range(len(rows)), new[part]]).max()))
            self.counts["tokens"] += len(rows)
            if not all(error <= TOLERANCE for error in errors):
                yield f"span {index} is off by {errors}"

    def _wrong_scores(self, exchange):
        body, reply, _ = exchange
        meta, prompt, start = reply["meta_info"], body["input_ids"], body["logprob_start_len"]
        own = meta["input_token_logprobs"]
        was_aborted_early = meta["finish_reason"]["type"] == "abort" and not own and not reply["output_ids"]
        if not 0 <= start < len(prompt) or was_aborted_early:
            return
        if [entry[1] for entry in own] != prompt[start:] or own[0][0] is not None:
            yield "scores of the wrong positions"
            return
        self.counts["scored"] += 1
        spans = meta["weight_versions"]
        version = int((spans[0]["version"] if spans else meta["weight_version"]).replace("default", "0"))
        rows = self._policies.logits(version, prompt, body["image_data"])[start:-1].log_softmax(-1)
        errors = [_error(rows, [[entry] for entry in own[1:]])]
        if body["top_logprobs_num"]:
            errors.append(_top_error(rows, meta["input_top_logprobs"][1:], body["top_logprobs_num"]))
        if "token_ids_logprob_positions" in body:
            errors.append(_error(rows, meta["input_token_ids_logprobs"][1:]))
        if not all(error <= TOLERANCE for error in errors):
            yield f"the scores are off by {errors} from those of version {version}"


def _error(rows, tables):
    """Return the largest error of the entries [logprob, id, text] of each row of logprobs."""
    errors = (
        abs(float(row[token]) - value) for row, table in zip(rows, tables, strict=True) for value, token, _ in table
    )
    return max(errors, default=0)


def _top_error(rows, tables, top_k):
    """Like `_error`, for entries that have to be the `top_k` likeliest."""
    values = torch.tensor([[entry[0] for entry in table] for table in tables]).view(-1, top_k)
    return max([_error(rows, tables), *(rows.topk(top_k).values - values).abs().flatten().tolist()])
