"""Tensors that are pickled by value arrive unchanged with every release of torch, and their storages run no code."""

import io
import os
import pickle

import pytest
import torch

from megatron_rollout.refit.payload import named_tensors
from megatron_rollout.refit.tensors import BadWeights


def received(value):
    return named_tensors([pickle.dumps([("x", value)])], None, 0, 1, 1)[0][1]


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16, torch.int32, torch.float8_e4m3fn])
def test_values_and_views_arrive(dtype):
    whole = torch.arange(12.0).to(dtype).view(3, 4)
    for tensor in (whole, whole.T[1:, 1:], torch.empty(0, 2, dtype=dtype)):
        found = received(tensor)
        assert found.dtype == dtype and torch.equal(found.float(), tensor.float())


class Calls:
    """Unpickling this calls `function(*arguments)`."""

    def __init__(self, function, *arguments):
        self.call = function, arguments

    def __reduce__(self):
        return self.call


def saved(value):
    torch.save(value, file := io.BytesIO(), _use_new_zipfile_serialization=False)
    return file.getvalue()


def test_a_storage_runs_no_code(tmp_path):
    call = Calls(os.mkdir, str(tmp_path / "ran"))
    for data in (saved(call), pickle.dumps(call)):
        with pytest.raises(BadWeights):
            received(Calls(torch.storage._load_from_bytes, data))
    assert not (tmp_path / "ran").exists()


def test_a_storage_that_is_cut_short_is_rejected():
    with pytest.raises(BadWeights, match="a storage of 4 values of torch.float32 has 12 bytes"):
        received(Calls(torch.storage._load_from_bytes, saved(torch.ones(4)._typed_storage())[:-4]))
