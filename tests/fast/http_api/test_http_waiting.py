"""What becomes of a call that meets a pause, an update, another adapter, an abort or the time limit, on a real server."""

import asyncio
import base64
import io
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from dist_utils import wait_for
from live_server import TOLERANCE, WAIT_S, Call, Policies, live_server, running
from PIL import Image
from tiny_vlms import END, PAD, START

pytestmark = pytest.mark.e2e
PROMPT = [5, 6, 7, 8]
CHAT = {"messages": [{"role": "user", "content": "Hello"}], "max_tokens": 8, "ignore_eos": True, "seed": 1}


@pytest.fixture(scope="module")
def policies(tmp_path_factory):
    return Policies(tmp_path_factory.mktemp("policies"))


@pytest.fixture
def trainer(one_rank, policies):
    with live_server(one_rank, policies) as trainer:
        yield trainer


def queue(trainer, path="/generate", *, tokens=8, n=1, **body):
    """Send a call, and return it once the engine has it."""
    if path == "/generate":
        sampling = {"max_new_tokens": tokens, "n": n, "ignore_eos": True, "sampling_seed": 1}
        body = {"input_ids": PROMPT, "sampling_params": sampling} | body
    before = _submitted(trainer)
    call = Call(trainer.http.base_url, path, body).send()
    wait_for(lambda: _submitted(trainer) > before)
    return call


def _submitted(trainer):
    lines = trainer.http.get("/metrics").text.splitlines()
    return next(float(line.split()[1]) for line in lines if line.startswith("megatron_rollout_http_samples_in_flight"))


def generate(trainer, **body):
    body = {"input_ids": PROMPT, "sampling_params": {"max_new_tokens": 2, "sampling_seed": 1}} | body
    return Call(trainer.http.base_url, "/generate", body).send().finish()


def check(trainer, call, adapter=""):
    """Check that a call runs to its end with the newest weights."""
    assert call.finish().status == 200, call.message
    for sample in call.samples:
        assert (sample.endings, sample.versions) == (["length"], [(0, trainer.version)])
        assert trainer.policies.error(sample, [], adapter) < TOLERANCE


def endings(call):
    return [ending for sample in call.finish().samples for ending in sample.endings]


# These functions run in the server's process.


def _pause_after(rank, world, tokens):
    """Make the step loop pause in place once a request has this many tokens, and count prefilled tokens from then on."""
    rollout = running["loop"].rank
    launch, running["prefilled"] = rollout.engine.runner.launch, None

    def counting(batch, samples, *rest):
        if running["prefilled"] is not None:
            running["prefilled"] += len(batch.tokens) - batch.decode_tokens
        elif any(sample.generated == tokens - 1 for sample in samples):
            rollout.paused, running["prefilled"] = True, 0
        return launch(batch, samples, *rest)

    rollout.engine.runner.launch = counting


def _prefilled(rank, world):
    return running["prefilled"]


def _block_disk_update(rank, world):
    """Make updates from disk wait after their first write, until `_unblock`."""
    import threading

    vision, running["gate"] = running["loop"].rank.vision, threading.Event()
    load = vision.load_files
    vision.load_files = lambda reader: running["gate"].wait(WAIT_S) and load(reader)


def _block_images(rank, world):
    import threading

    images, running["gate"] = running["app"].state.frontend.images, threading.Event()
    load = images.load

    async def blocked(*arguments):
        running["decoding"] = True
        await asyncio.to_thread(running["gate"].wait, WAIT_S)
        return await load(*arguments)

    images.load = blocked


def _is_decoding(rank, world):
    return "decoding" in running


def _unblock(rank, world):
    running["gate"].set()


def _abort_from_python(rank, world):
    from megatron_rollout.rank.worker import RolloutWorker

    worker = object.__new__(RolloutWorker)
    worker.loop, worker._frontend = running["loop"], running["app"].state.frontend
    worker.abort(None)


def _shorten_the_wait_for_a_bucket(rank, world, seconds):
    from megatron_rollout.refit import order

    before, order._NEXT_CALL_S = order._NEXT_CALL_S, seconds
    return before


def _slow_steps(rank, world, seconds):
    engine = running["loop"].rank.engine
    step = engine.step
    engine.step = lambda: time.sleep(seconds) or step()


def start_generating(trainer, pool, **body):
    """Return a call that has 3 of its 8 tokens, on a server that does not step."""
    pool.run(_pause_after, 3)
    call = queue(trainer, **body)
    wait_for(lambda: pool.run(_prefilled) == [0])
    return call


# -- updates -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("mode", "delimited"), [("in_place", False), ("retract", True), (None, False)])
def test_calls_between_buckets_wait_for_the_new_weights(trainer, mode, delimited):
    if mode:
        trainer.pause(mode)
    if delimited:
        trainer.post("/begin_weight_update")
    first, *rest = trainer.buckets(5)
    trainer.send(first)
    calls = [queue(trainer), queue(trainer, "/v1/chat/completions", **CHAT)]
    assert (trainer.health(), trainer.load()) == (200, 2)
    for bucket in rest:
        trainer.send(bucket)
    if delimited:
        trainer.post("/end_weight_update")
    trainer.resume()
    for call in calls:
        check(trainer, call)


def test_calls_wait_while_the_files_of_an_update_are_read(trainer, one_rank):
    one_rank.run(_block_disk_update)
    trainer.pause("in_place")
    with ThreadPoolExecutor(1) as thread:
        update = thread.submit(trainer.update_from_disk)
        wait_for(lambda: trainer.http.get("/health").json().get("status") == "updating")
        calls = [queue(trainer) for _ in range(8)]
        one_rank.run(_unblock)
        update.result(WAIT_S)
    trainer.resume()
    for call in calls:
        check(trainer, call)


def test_a_paused_server_holds_calls_until_its_first_weights(one_rank, policies):
    with live_server(one_rank, policies, load_weights=False) as trainer:
        assert generate(trainer).status == 503
        trainer.pause("abort")
        call, unwanted = queue(trainer), queue(trainer, rid="unwanted")
        trainer.post("/abort_request", rid="unwanted")
        assert endings(unwanted) == ["abort"]
        trainer.update_from_disk()
        trainer.resume()
        check(trainer, call)


@pytest.mark.parametrize("failure", ["bad bucket", "early end", "silence"])
def test_a_failed_update_turns_away_the_calls_that_have_no_tokens(trainer, one_rank, failure):
    started = start_generating(trainer, one_rank)
    trainer.pause("in_place")
    first, second, _ = trainer.buckets(3)
    trainer.send(first)
    held = queue(trainer)
    if failure == "bad bucket":
        trainer.send([(name, tensor[1:]) for name, tensor in second], status=400)
    elif failure == "early end":
        trainer.resume(status=400)
    else:
        (before,) = one_rank.run(_shorten_the_wait_for_a_bucket, 0.1)
        trainer.send(second)
        one_rank.run(_shorten_the_wait_for_a_bucket, before)
    assert held.finish().status == 503 and "a weight update is not complete, without" in held.message
    assert (generate(trainer).status, trainer.health()) == (503, 503)

    trainer.pause("in_place")  # Another trainer takes over.
    held = queue(trainer)
    trainer.update_from_disk()
    trainer.resume()
    check(trainer, held)
    (sample,) = started.finish().samples
    assert sample.versions == [(0, 0), (3, 2)] and trainer.policies.error(sample, [], "") < TOLERANCE


@pytest.mark.parametrize(
    ("modes", "sleeps", "prefilled"),
    [(["in_place"], False, 0), (["in_place", "retract"], False, 7), (["in_place"], True, 7), ([], False, 7)],
)
def test_an_in_place_pause_keeps_the_kv_cache_through_an_update(trainer, one_rank, modes, sleeps, prefilled):
    call = start_generating(trainer, one_rank)
    if modes:
        trainer.pause(modes[0])
    first, second = trainer.buckets(2)
    trainer.send(first)
    for mode in modes[1:]:
        trainer.pause(mode)
        trainer.send(first)
    trainer.send(second)
    if sleeps:
        trainer.post("/release_memory_occupation", tags=["kv_cache"])
        trainer.post("/resume_memory_occupation")
    trainer.resume()
    (sample,) = call.finish().samples
    assert sample.versions == [(0, 0), (3, 1)] and trainer.policies.error(sample, [], "") < TOLERANCE
    assert one_rank.run(_prefilled) == [prefilled]


# -- adapters ----------------------------------------------------------------------------------------------------------


def test_a_call_waits_while_its_adapter_is_replaced(trainer):
    trainer.load_adapter("a")
    trainer.pause("in_place")
    before = queue(trainer, lora_path="a")
    trainer.unload_adapter("a")
    between = queue(trainer, lora_path="a")
    trainer.load_adapter("a")
    trainer.resume()
    check(trainer, before, "a")
    check(trainer, between, "a")


@pytest.mark.parametrize(
    ("named", "change", "message"),
    [
        ("a", lambda trainer: trainer.unload_adapter("a"), "with no adapter, not with 'a'"),
        ("a", lambda trainer: trainer.load_adapter("b"), "with b, not with 'a'"),
        ("a", lambda trainer: trainer.update_from_disk(), "with no adapter, not with 'a'"),
        (None, lambda trainer: trainer.load_adapter("a"), "with a, not with None"),
    ],
)
def test_a_call_never_runs_with_another_adapter_than_it_named(trainer, one_rank, named, change, message):
    if named:
        trainer.load_adapter(named)
    started = start_generating(trainer, one_rank, lora_path=named)
    trainer.pause("in_place")
    queued = [queue(trainer, lora_path=named), queue(trainer, lora_path=named, tokens=0, logprob_start_len=0)]
    change(trainer)
    trainer.resume()
    for call in queued:
        assert call.finish().status == 400 and call.message == f"lora_path: this server generates {message}"
    (sample,) = started.finish().samples
    assert (sample.endings, len(sample.ids)) == (["abort"], 3)
    assert trainer.policies.error(sample, [], named or "") < TOLERANCE


# -- aborts ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "abort",
    [
        lambda trainer, pool: trainer.post("/abort_request", abort_all=True),
        lambda trainer, pool: trainer.post("/abort_request", rid="large"),
        lambda trainer, pool: trainer.pause("abort"),
        lambda trainer, pool: trainer.post("/update_weight_version", new_version=1, abort_all_requests=True),
        lambda trainer, pool: pool.run(_abort_from_python),
    ],
)
def test_aborts_and_the_load_include_a_call_whose_image_is_being_decoded(trainer, one_rank, abort):
    Image.new("RGB", (700, 700)).save(file := io.BytesIO(), "PNG")
    body = {"input_ids": [START, PAD, END], "image_data": base64.b64encode(file.getvalue()).decode(), "rid": "large"}
    one_rank.run(_block_images)
    call = Call(trainer.http.base_url, "/generate", body).send()
    wait_for(lambda: one_rank.run(_is_decoding) == [True])
    assert trainer.load() == 1
    abort(trainer, one_rank)
    one_rank.run(_unblock)
    assert endings(call) == ["abort"] and call.samples[0].ids == []
    assert trainer.load() == 0


@pytest.mark.parametrize(
    ("path", "body", "abort", "expected"),
    [
        ("/v1/chat/completions", CHAT | {"rid": "turn-1"}, {"rid": "turn-1"}, "abort"),
        (
            "/v1/completions",
            {"prompt": ["x", "y"], "ignore_eos": True, "rid": ["a", "b"]},
            {"rid": "b"},
            "length abort",
        ),
        (
            "/generate",
            {"input_ids": [PROMPT] * 2, "rid": ["a", "b"], "n": 2},
            {"rid": "a"},
            "abort abort length length",
        ),
        ("/generate", {"rid": "a", "n": 2}, {"rid": "a_1"}, "length abort"),
        ("/generate", {"rid": "lora1::abc"}, {"rid": "lora1::", "prefix": True}, "abort"),
        ("/generate", {"rid": "lora1::abc"}, {"rid": "lora1::"}, "length"),
    ],
)
def test_an_abort_ends_the_samples_that_it_names_and_no_others(trainer, path, body, abort, expected):
    trainer.pause("in_place")
    call, bystander = queue(trainer, path, **body), queue(trainer, rid="lora2::abc")
    trainer.post("/abort_request", **abort)
    trainer.resume()
    assert endings(call) == expected.split()
    check(trainer, bystander)


@pytest.mark.parametrize(
    ("path", "body"), [("/abort_request", {"abort_all": True}), ("/pause_generation", {"mode": "abort"})]
)
def test_an_abort_ends_a_call_that_only_scores_its_prompt(trainer, path, body):
    trainer.pause("in_place")
    call = queue(trainer, tokens=0, logprob_start_len=0)
    trainer.post(path, **body)
    assert endings(call) == ["abort"] and trainer.load() == 0


# -- the time limit ----------------------------------------------------------------------------------------------------


def test_the_time_limit_counts_only_while_the_server_generates_nothing(one_rank, policies):
    limit_s = 2
    with live_server(one_rank, policies, request_timeout_s=limit_s, max_requests=1) as trainer:
        one_rank.run(_slow_steps, 1.25 * limit_s / 50)
        advancing, queued = queue(trainer, tokens=50), queue(trainer, tokens=5)
        check(trainer, advancing)
        check(trainer, queued)
        trainer.pause("in_place")
        stalled = generate(trainer)
        assert stalled.status == 504 and "which is paused, has generated nothing for 2 s" in stalled.message
        wait_for(lambda: trainer.load() == 0)
