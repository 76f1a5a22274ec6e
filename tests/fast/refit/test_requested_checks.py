"""The checks that a trainer asks for are made, and a server takes the versions of any run."""

import base64
import hashlib
import pickle

import pytest
import torch
from drafts import ModelWithHead
from rank_server import rank_server
from safetensors.torch import load_file
from tiny_vlms import make_vlm

pytestmark = pytest.mark.e2e
CONFIG = {"r": 2, "lora_alpha": 2}


class Trainer:
    def __init__(self, http, checkpoint):
        self.http, self.weights = http, load_file(f"{checkpoint}/model.safetensors")

    def post(self, route, **body):
        return self.http.post(route, json=body).raise_for_status().json()

    def refusal(self, route, **body):
        reply = self.http.post(route, json=body)
        assert reply.status_code == 400, reply.text
        return reply.json()["message"]

    def send(self, tensors, **fields):
        self.post("/update_weights_from_tensor", serialized_named_tensors=packed(tensors), **fields)

    def generate(self, **fields):
        body = dict(input_ids=list(range(3, 43)), sampling_params=dict(temperature=0, max_new_tokens=1))
        return self.post("/generate", return_logprob=True, **body, **fields)["meta_info"]

    def adapter(self, seed, layers=(0, 1)):
        generator, matrices = torch.Generator().manual_seed(seed), {}
        for name in (f"model.layers.{layer}.self_attn.o_proj" for layer in layers):
            rows, columns = self.weights[f"{name}.weight"].shape
            matrices[f"{name}.lora_A.weight"] = torch.randn(2, columns, generator=generator)
            matrices[f"{name}.lora_B.weight"] = torch.randn(rows, 2, generator=generator)
        return matrices

    def stream(self, matrices, base=None):
        self.post("/begin_weight_update")
        self.send((base or {}) | {f"a:{name}": matrix for name, matrix in matrices.items()})

    def logprob(self):
        return self.generate(lora_path="a")["output_token_logprobs"][0][0]


def packed(tensors):
    return [base64.b64encode(pickle.dumps(list(tensors.items()))).decode()]


def sha256(matrices):
    return {name: hashlib.sha256(matrix.numpy().tobytes()).hexdigest() for name, matrix in matrices.items()}


def test_a_version_is_a_label(one_rank, checkpoints):
    with rank_server(one_rank, checkpoints["qwen3"], prefix_cache_versions=8) as http:
        trainer = Trainer(http, checkpoints["qwen3"])
        assert trainer.generate()["weight_versions"] == [{"version": "default", "start": 0, "end": 1}]
        assert http.get("/get_weight_version").json() == {"weight_version": "default"}
        # A second run counts from 1 again, and must not get the first one's cache.
        for label, cache in (("1", "default"), ("2", "default"), ("1", "1"), ("2", "1"), ("step-3", "1"), ("4", "1")):
            trainer.post("/pause_generation", mode="in_place")
            assert http.get("/ready").status_code == 503
            names = list(trainer.weights)
            for bucket in (names[:3], names[3:]):
                trainer.send({name: trainer.weights[name] for name in bucket}, weight_version=label)
            trainer.post("/continue_generation")
            meta, shown = trainer.generate(), int(label) if label.isdecimal() else label
            assert (meta["weight_version"], meta["cache_weight_version"]) == (label, cache)
            assert http.get("/model_info").json()["weight_version"] == label
            assert http.get("/ready").raise_for_status().json()["weight_version"] == shown
            assert trainer.post("/v1/completions", prompt=[3], max_tokens=1)["weight_versions"] == [[0, shown]]


def test_an_aborted_incomplete_or_mismatching_adapter_is_never_served(two_ranks, checkpoints):
    with rank_server(two_ranks, checkpoints["qwen3"]) as http:
        trainer = Trainer(http, checkpoints["qwen3"])
        old, new, half = trainer.adapter(0), trainer.adapter(1), trainer.adapter(1, layers=[0])
        trainer.post("/register_lora_adapter", lora_name="a", config_dict=CONFIG)
        trainer.stream(old)
        trainer.post("/end_weight_update", expected_lora_checksums={"a": sha256(old)})
        before = pytest.approx(trainer.logprob(), abs=1e-5)
        for sent, checksums, problem in (
            (new, {"a": sha256(old)}, "other values: a:model.layers.0"),
            (new, {"a": sha256(half)}, "not expected: a:model.layers.1"),
            (new, {"a": sha256(new), "b": {"x": ""}}, "missing: b:x"),
            ({}, {"a": sha256(new)}, "missing: a:model.layers.0"),
            (half, None, "lacks 2 matrices of its last update"),
        ):
            trainer.stream(sent)
            assert problem in trainer.refusal("/end_weight_update", expected_lora_checksums=checksums)
            assert "was not begun" in trainer.refusal("/end_weight_update")
            assert trainer.logprob() == before
        trainer.stream(new)
        trainer.post("/end_weight_update", abort=True)
        assert trainer.logprob() == before
        whole = dict(lora_name="a", config_dict=CONFIG, serialized_named_tensors=packed(new))
        assert "other values" in trainer.refusal(
            "/load_lora_adapter_from_tensors", **whole, expected_checksums=sha256(old)
        )
        assert trainer.logprob() == before

        trainer.stream(new, base=trainer.weights)  # The base weights of an aborted update are not served either.
        trainer.post("/end_weight_update", abort=True)
        assert http.get("/health").status_code == 503
        trainer.stream(old, base=trainer.weights)
        trainer.post("/end_weight_update")
        assert trainer.logprob() == before
        trainer.post("/load_lora_adapter_from_tensors", **whole, expected_checksums=sha256(new))
        assert trainer.logprob() != before
        trainer.post("/register_lora_adapter", lora_name="a", config_dict=CONFIG)
        trainer.stream(half)
        trainer.post("/end_weight_update")


def check_optional_tensors(trainer, mark, **leaves_them_out):
    def round_trip(sent, **options):
        trainer.post("/weights_checker", action="reset_tensors", **options)
        trainer.post("/begin_weight_update")
        trainer.send(sent)
        trainer.post("/end_weight_update")
        return trainer.http.post("/weights_checker", json=dict(action="compare", **options))

    weights = trainer.weights
    optional = {name for name in weights if mark in name}
    required = {name: tensor for name, tensor in weights.items() if name not in optional}
    reply = trainer.post("/weights_checker")
    assert optional and optional == set(reply["optional"]) < reply["checksums"].keys()
    assert trainer.post("/weights_checker", names=[min(optional)])["checksums"].keys() == {min(optional)}
    assert "has no tensors other" in trainer.refusal("/weights_checker", names=["other"])
    trainer.post("/weights_checker", action="snapshot")
    assert round_trip(required, **leaves_them_out).status_code == 200
    assert trainer.post("/weights_checker")["checksums"] == reply["checksums"]
    assert f"{len(optional)} of {len(reply['checksums'])} tensors differ" in round_trip(required).text
    for name in (min(optional), max(required)):
        wrong = weights | {name: weights[name] + 1}
        assert f"1 of {len(reply['checksums'])} tensors differ from the snapshot: {name}" in round_trip(wrong).text
        trainer.post("/weights_checker", action="compare", skip_tensor_list=[name[3:]])
    assert round_trip(weights).status_code == 200


def test_the_weight_check_covers_the_vision_encoder(one_rank, tmp_path):
    checkpoint = make_vlm("qwen3_vl", tmp_path)
    with rank_server(one_rank, checkpoint) as http:
        check_optional_tensors(Trainer(http, checkpoint), "visual.", skip_tensor_list=["visual."])


def test_the_weight_check_covers_the_mtp_head(two_ranks, tmp_path):
    checkpoint = ModelWithHead("mimo", tmp_path).path
    with rank_server(two_ranks, checkpoint, speculative_algorithm="mtp") as http:
        check_optional_tensors(Trainer(http, checkpoint), "mtp", selector="target")
