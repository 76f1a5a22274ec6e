"""Whatever number a request has in whatever field, a real server serves it or answers 400, and goes on generating."""

import copy
import sys
import typing

import httpx
import pytest
from chat_model import make_chat_model
from frontend_support import FakeEngine, served
from hypothesis import given
from hypothesis import strategies as st
from rank_server import rank_server

from megatron_rollout.http import control, openai, partial_responses, sglang
from megatron_rollout.http.protocol import RequestModel

INTEGERS = [sign * (2**bits + step) for bits in (31, 63, 64) for step in (-1, 0) for sign in (1, -1)]
INTEGERS += [-1, 0, 2**32, 10**400]
FLOATS = [sys.float_info.max, -sys.float_info.max, 1e39, 3e38, 1e-6, 1e-38, 1e-46, 5e-324, 0.0, 2**64]
EXTREMES = {int: INTEGERS, float: FLOATS}
ANY_NUMBER = {
    int: st.sampled_from(INTEGERS) | st.integers(-3, 9) | st.integers(2**11, 2**66),
    float: st.sampled_from(FLOATS) | st.floats(0, 2) | st.floats(allow_nan=False, allow_infinity=False),
}
MESSAGES = [dict(role="user", content="a")]
GENERATION = {
    "/generate": (sglang.PromptFields, dict(input_ids=[1, 2], return_logprob=True, sampling_params=dict(max_new_tokens=3))),
    "/v1/completions": (openai.CompletionRequest, dict(prompt=[1, 2], max_tokens=3, logprobs=1, echo=True)),
    "/v1/chat/completions": (openai.ChatRequest, dict(messages=MESSAGES, max_tokens=3, logprobs=True)),
}  # fmt: skip
#: Sampling options that lead a number to other code.
COMPANIONS = [{}, dict(regex="[ab]{2}", top_k=5, min_p=0.1), dict(min_new_tokens=2, repetition_penalty=1.5, top_p=0.9)]


def model_named(name):
    return next(model for model in request_models() if model.__name__ == name)


def request_models(base=RequestModel):
    for model in base.__subclasses__():
        yield model
        yield from request_models(model)


def numbers_in(annotation):
    """Yield (type, function) for each number in a field's type. The function builds the field's value around one."""
    origin, arguments = typing.get_origin(annotation), typing.get_args(annotation)
    if annotation in (int, float):
        yield annotation, lambda number: number
    elif origin is list:
        yield from ((kind, lambda number, build=build: [build(number)] * 2) for kind, build in numbers_in(arguments[0]))
    elif origin is dict:
        if arguments[0] is int:
            yield int, lambda number: {str(number): 1.0}
        yield from (
            (kind, lambda number, build=build: {"5": build(number)}) for kind, build in numbers_in(arguments[1])
        )
    elif isinstance(annotation, type) and issubclass(annotation, RequestModel):
        for name, field in annotation.model_fields.items():
            key = getattr(field.validation_alias, "choices", [field.alias or name])[0]
            for kind, build in numbers_in(field.annotation):
                yield kind, lambda number, key=key, build=build: {key: build(number)}
    else:
        for argument in arguments:
            yield from numbers_in(argument)


def merged(body, changes):
    body = copy.copy(body)
    for key, value in changes.items():
        body[key] = merged(body[key], value) if isinstance(value, dict) and key in body else value
    return body


def with_sampling(path, body, options):
    return merged(body, dict(sampling_params=options) if path == "/generate" else options)


@pytest.fixture(scope="module")
def checkpoint(tmp_path_factory):
    return make_chat_model(tmp_path_factory.mktemp("model"))


@pytest.fixture(scope="module")
def http(one_rank, checkpoint):
    with rank_server(one_rank, checkpoint, max_sequence_length=48, speculative_algorithm="ngram") as client:
        yield client


def check(http, path, body):
    reply = http.post(path, json=body)
    assert reply.status_code in (200, 400), (body, reply.text)
    assert reply.status_code == 200 or len(reply.content) <= 2000
    return reply.status_code


def assert_generates(http):
    assert check(http, "/generate", GENERATION["/generate"][1]) == 200


@pytest.mark.parametrize(
    ("path", "companions"),
    [
        pytest.param("/generate", [{}], marks=pytest.mark.e2e, id="plain"),
        *(pytest.param(path, COMPANIONS, marks=pytest.mark.slow, id=path) for path in GENERATION),
    ],
)
def test_each_number_of_a_generation_call_at_its_extremes(http, path, companions):
    model, body = GENERATION[path]
    places = list(numbers_in(model))
    assert len(places) > 15
    for options in companions:
        base = with_sampling(path, body, options)
        assert check(http, path, base) == 200
        for kind, build in places:
            for number in EXTREMES[kind]:
                check(http, path, merged(base, build(number)))
    assert_generates(http)


@pytest.mark.e2e
@given(data=st.data())
def test_several_numbers_of_a_generation_call_together(http, data):
    path = data.draw(st.sampled_from(list(GENERATION)))
    model, body = GENERATION[path]
    body = with_sampling(path, body, data.draw(st.sampled_from(COMPANIONS)))
    for kind, build in data.draw(st.lists(st.sampled_from(list(numbers_in(model))), min_size=1, max_size=3)):
        body = merged(body, build(data.draw(ANY_NUMBER[kind])))
    check(http, path, body)


def forced_call(**parameter):
    function = dict(name="f", parameters=dict(type="object", properties=dict(a=parameter), required=["a"]))
    return dict(messages=MESSAGES, max_tokens=2, tools=[dict(function=function)], tool_choice="required")


def adapter(**config):
    return dict(lora_name="a", config_dict=dict(r=1, lora_alpha=1) | config)


#: The numbers that no model of a request declares: a route, and a function that returns the body.
UNTYPED = [
    ("/generate", lambda number: dict(input_ids=[1, number])),
    ("/generate", lambda number: dict(input_ids=[[1], [number]])),
    ("/generate", lambda number: dict(input_ids=[1], cache_salt=number, sampling_params=dict(max_new_tokens=1))),
    ("/v1/completions", lambda number: dict(prompt=[number])),
    ("/v1/chat/completions", lambda number: dict(input_ids=[number])),
    ("/v1/chat/completions", lambda number: forced_call(type="string", maxLength=number)),
    ("/v1/chat/completions", lambda number: forced_call(type="integer", minimum=number)),
    ("/detokenize", lambda number: dict(tokens=[number])),
    ("/register_lora_adapter", lambda number: adapter(r=number)),
    ("/register_lora_adapter", lambda number: adapter(lora_alpha=number)),
]


@pytest.mark.slow
def test_untyped_numbers_at_their_extremes(http):
    for number in (*INTEGERS, *FLOATS):
        for path, body in UNTYPED:
            check(http, path, body(number))
        assert http.get("/parallelism_config", params=dict(rank=number)).status_code in (200, 400)
        assert http.get("/flush_cache", params=dict(timeout=number)).status_code in (200, 400)
    assert_generates(http)


BUCKET = dict(names=["a", "b"], dtypes=["float32"] * 2, shapes=[[1], [1]])
#: The other routes with numbers: the name of the model, and a body.
COMMANDS = {
    "/reference_logprobs": ("reference_logprobs", dict(input_ids=[1, 2])),
    "/partial_responses": (partial_responses.PartialResponsesRequest.__name__, {}),
    "/start_profile": ("start_profile", {}),
    "/update_weights_from_distributed": ("update_weights_from_distributed", BUCKET),
    "/load_lora_adapter_from_distributed": ("load_lora_adapter_from_distributed", BUCKET | adapter()),
    "/update_weights_from_tensor": ("update_weights_from_tensor", dict(serialized_named_tensors=[])),
    "/update_weights_from_disk": ("update_weights_from_disk", {}),
    "/update_weight_version": ("set_weight_version", {}),
}


@pytest.mark.e2e
def test_each_number_of_a_command_at_its_extremes(http, checkpoint):
    for path, (name, body) in COMMANDS.items():
        directory = dict(model_path=checkpoint) if path == "/update_weights_from_disk" else {}
        for kind, build in numbers_in(model_named(name)):
            for number in EXTREMES[kind]:
                check(http, path, merged(body | directory, build(number)))
        assert check(http, "/update_weights_from_disk", dict(model_path=checkpoint, weight_version=1)) == 200
        assert_generates(http)


def test_the_sizes_of_a_group_and_of_a_broadcast_are_bounded_before_the_engine_gets_them():
    """The engine is a fake, because a real one would connect to the group's port."""
    engine, group = FakeEngine(), dict(master_address="127.0.0.1", master_port=1, rank_offset=1, world_size=2)
    with served(engine) as handle, httpx.Client(base_url=handle.url, trust_env=False) as http:
        assert check(http, "/init_weights_update_group", group) == 200
        for number in (number for number in INTEGERS if number):
            for _, build in numbers_in(control.InitGroup):
                assert check(http, "/init_weights_update_group", group | build(number)) == 400
            assert (
                check(http, "/update_weights_from_distributed", BUCKET | dict(shapes=[[0, number, number]] * 2)) == 400
            )


def test_every_model_with_a_number_is_tried():
    tried = [model for model, _ in GENERATION.values()] + [model_named(name) for name, _ in COMMANDS.values()]
    tried += [model_named("init_weights_update_group")]
    nested = [field.annotation for model in tried for field in model.model_fields.values()]
    covered = {base for model in (*tried, *nested) for base in getattr(model, "__mro__", ())}
    assert [model for model in request_models() if model not in covered and any(numbers_in(model))] == []
