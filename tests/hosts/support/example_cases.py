"""The example functions of slime, unchanged. Each case returns what `test_examples.py` compares.

Search, sandboxes and simulated users are stand-ins that run no code, and note their calls in the stack's script.
"""

import asyncio
import importlib
import itertools
import json
import sys
import types
from pathlib import Path
from types import SimpleNamespace

import httpx
from framework_modules import framework_module as module
from PIL import Image

from trainer_hooks.frameworks.slime.rollouts.known_experts import drop_known_experts

CHECKOUT = Path(module("utils").__path__[0]).parents[1]
CHAT = "<|im_start|>user\n{}<|im_end|>\n<|im_start|>assistant\n"
IMAGE_PROMPT = CHAT.format("<|vision_start|><|image_pad|><|vision_end|>Find x.")
RIGHT = r"\boxed{42}"
STREAMING = "slime.rollout.sglang_streaming_rollout.generate_streaming"
LIST_TOOL = {"type": "function", "function": {"name": "ls", "parameters": {"type": "object", "properties": {}}}}
Sample, rollout = module("utils.types").Sample, module("rollout.sglang_rollout")


def example(patches, folder):
    """Put an example's folder on the path, as its script does."""
    patches.syspath_prepend(CHECKOUT / "examples" / folder)


def stand_in(patches, name, **members):
    patches.setitem(sys.modules, name, types.ModuleType(name))
    vars(sys.modules[name]).update(members)


def call(name, **arguments):
    return f'<tool_call>\n{{"name": "{name}", "arguments": {json.dumps(arguments)}}}\n</tool_call>'


def picture():
    return Image.effect_noise((40, 40), 60).convert("RGB")


async def episode(stack, args, turns=(), prompt=CHAT.format("6 * 7?"), label="42", sample=None, **fields):  # noqa: B008
    stack.script.turns = list(turns)
    sample = sample or Sample(index=0, group_index=0, prompt=prompt, label=label, **fields)
    return await rollout.generate_and_rm(args, sample, dict(rollout.GenerateState(args).sampling_params))


def outcomes(found):
    """Return (status, reward) of each sample, after checking the lengths of its columns."""
    if isinstance(found, list):
        return [outcome for one in found for outcome in outcomes(one)]
    for name in ("loss_mask", "rollout_log_probs", "teacher_log_probs", "opd_reverse_kl"):
        assert (column := getattr(found, name, None)) is None or len(column) == found.response_length, name
    if (experts := found.rollout_routed_experts) is not None:
        chunks = experts if isinstance(experts, list) else [experts]  # slime v0.4.0 keeps one for each request.
        assert sum(map(len, chunks)) == len(found.tokens) - 1
    reward = found.reward.get("score") if isinstance(found.reward, dict) else found.reward
    return [(getattr(found.status, "name", found.status).upper(), reward)]


async def plain_posts(stack, patches, path=None):
    found = [await episode(stack, stack.args(custom_generate_function_path=path), ["So " + RIGHT]) for _ in range(2)]
    assert [sample.response.removesuffix("<|im_end|>") for sample in found] == ["So " + RIGHT] * 2
    return outcomes(found)


async def streaming(stack, patches):
    from trainer_hooks.frameworks.slime.rollouts.request_migration import retry_streams

    owner = module("rollout.sglang_streaming_rollout")
    patches.setattr(owner, "generate_streaming", owner.generate_streaming)
    retry_streams()
    return await plain_posts(stack, patches, STREAMING)


async def sampling_options(stack, patches):
    found = []
    for path in None, STREAMING:
        for options in dict(rollout_top_p=0.9, rollout_top_k=20), dict(use_rollout_routing_replay=True):
            found.append(await episode(stack, stack.args(custom_generate_function_path=path, **options), [RIGHT]))
        assert found[-1].rollout_routed_experts is not None
        args = stack.args("vlm", custom_generate_function_path=path)
        found.append(await episode(stack, args, [RIGHT], IMAGE_PROMPT, multimodal_inputs={"images": [picture()]}))
        found.append(await episode(stack, stack.args(custom_generate_function_path=path, rollout_stop=["{4"]), [RIGHT]))
    return outcomes(found)


async def generating(stack, requests=1):
    """Wait until the server has got so many requests, and has a token for the last one."""
    async with httpx.AsyncClient(base_url=stack.server) as http:
        while True:
            has_arrived = len(stack.script.bodies) >= requests
            running = (await http.post("/partial_responses", json={})).json()
            if has_arrived and any(entry["output_ids"] for entry in running.values()):
                return
            await asyncio.sleep(0.01)


def abort_all(stack):
    httpx.post(f"{stack.server}/abort_request", json={"abort_all": True}).raise_for_status()


async def abort_and_continue(stack, patches):
    options = dict(
        partial_rollout=True, use_rollout_routing_replay=True, rollout_top_p=0.9, rollout_max_response_len=3000
    )
    patches.setattr(rollout, "post", rollout.post)
    drop_known_experts(args := stack.args(**options))  # This router drops the offset that slime v0.4.0 sends.
    task = asyncio.create_task(episode(stack, args, ["a" * 2500]))
    await generating(stack)
    await rollout.abort(args, 0)
    first = outcomes(sample := await task)
    assert 0 < sample.response_length < 2500
    return first + outcomes(await episode(stack, stack.args(**options), [RIGHT], sample=sample))


async def search_r1(stack, patches):
    example(patches, "search-r1")
    own = importlib.import_module("generate_with_search")

    async def search(query):
        stack.script.calls.append(query)
        return "Doc 1(Title: Life) It is 42."

    patches.setattr(own, "search", search)
    args = stack.args(
        custom_generate_function_path=f"{own.__name__}.generate", custom_rm_path=f"{own.__name__}.reward_func"
    )
    turns = ["<think>a</think><search>life</search>", "<think>b</think><answer>42</answer>"]
    prompt, label = CHAT.format("Like <answer> x </answer>"), {"ground_truth": {"target": ["42"]}}
    return outcomes(await episode(stack, args, turns, prompt, label))


async def retool(stack, patches):
    async def execute_tool(name, arguments):
        stack.script.calls.append(arguments["code"])
        return "42"

    example(patches, "retool")
    patches.setattr(importlib.import_module("tool_sandbox").tool_registry, "execute_tool", execute_tool)
    options = dict(
        custom_generate_function_path="generate_with_retool.generate", custom_rm_path="generate_with_retool.reward_func"
    )
    return outcomes(
        await episode(stack, stack.args(**options), [call("code_interpreter", code="6*7"), f"Answer: {RIGHT}"])
    )


async def multi_agent(stack, patches):
    args = stack.args(
        custom_generate_function_path="examples.multi_agent.rollout_with_multi_agents.generate_with_multi_agents"
    )
    return outcomes(await episode(stack, args, [f"a</think>Judgment: 1 {RIGHT}"]))


async def tau_bench(stack, patches):
    class Env:
        wiki, tools_info = "Help.", [{"type": "function", "function": LIST_TOOL["function"] | {"description": "List."}}]

        def reset(self, **_):
            return SimpleNamespace(observation="List the orders.", info=SimpleNamespace(model_dump=dict))

        def step(self, action):
            stack.script.calls.append(action.name)
            done = action.name == "respond"
            return SimpleNamespace(
                observation="One.", reward=float(done), done=done, info=SimpleNamespace(model_dump=dict)
            )

    def config(**given):
        return SimpleNamespace(**dict(temperature=0, agent_strategy="tool-calling") | given)

    for name in "tau_bench", "tau_bench.agents":
        stand_in(patches, name)
    stand_in(patches, "tau_bench.envs", get_env=lambda **_: Env())
    stand_in(patches, "tau_bench.types", Action=SimpleNamespace, RunConfig=config)
    stand_in(patches, "tau_bench.agents.base", Agent=object)
    agent = type("Agent", (SimpleNamespace,), {})
    stand_in(patches, "tau_bench.agents.tool_calling_agent", RESPOND_ACTION_NAME="respond", ToolCallingAgent=agent)
    protocol = importlib.import_module("sglang.srt.entrypoints.openai.protocol")
    stand_in(
        patches, "sglang.srt.managers.io_struct", Function=protocol.Function, Tool=protocol.Tool
    )  # It needs a GPU.
    patches.setenv("GEMINI_API_KEY", "unused")
    example(patches, "tau-bench")
    args = stack.args(custom_generate_function_path="generate_with_tau.generate")
    return outcomes(await episode(stack, args, [call("ls", id=1), "Done."], "0"))


async def geo3k_multi_turn(stack, patches):
    package = "examples.geo3k_vlm_multi_turn"
    own = importlib.import_module(f"{package}.rollout")
    append = own._append_to_sample

    def without_tool_logprobs(*given, **named):
        """On any server, the second turn raises ValueError, because it passes logprobs for the tool's tokens."""
        return append(*given[:3], given[3] if named["loss_mask_val"] else None, **named)

    patches.setattr(own, "_append_to_sample", without_tool_logprobs)
    options = dict(max_turns=3, rollout_interaction_env_path=f"{package}.env_geo3k", apply_chat_template=True)
    args = stack.args("vlm", custom_generate_function_path=f"{package}.rollout.generate", **options)
    turns = [call("calc_score", answer="41"), RIGHT]
    sample = await episode(stack, args, turns, IMAGE_PROMPT, multimodal_inputs={"images": [picture()]})
    stack.script.calls += ["calc_score"] * sample.response.count("calc_score result")
    return outcomes(sample)


async def strands(stack, patches):
    def run(code, language):
        stack.script.calls.append(code)
        return "42"

    patches.setenv("OTEL_SDK_DISABLED", "true")
    patches.setenv("AWS_EC2_METADATA_DISABLED", "true")
    own = importlib.import_module("examples.strands_sglang.generate_with_strands")
    patches.setattr(own, "SubprocessInterpreter", lambda **_: SimpleNamespace(run=run))
    args = stack.args(
        custom_generate_function_path=f"{own.__name__}.generate", custom_rm_path=f"{own.__name__}.reward_func"
    )
    sample = await episode(stack, args, [call("execute_python_code", code="6*7"), RIGHT], "6 * 7?")
    assert None not in sample.rollout_log_probs
    return outcomes(sample)


async def distillation(stack, patches):
    """The teacher is the student, so its logprobs are the rollout's."""
    own = module("rollout.on_policy_distillation")
    teacher = dict(custom_rm_path=f"{own.__name__}.reward_func", rm_url=f"{stack.server}/generate", use_opd=True)
    args = stack.args(rollout_max_response_len=8, **teacher)
    own.post_process_rewards(args, [sample := await episode(stack, args, ["a" * 9])])
    gaps = sample.teacher_log_probs - sample.teacher_log_probs.new_tensor(sample.rollout_log_probs)
    return [(outcomes(sample)[0][0], round(float(gaps.abs().max()), 3))]


async def agent_adapters(stack, patches):
    """The adapters that coding_agent_rl puts in front of the router. They do not retry, and neither does this client."""
    from aiohttp.test_utils import TestClient, TestServer

    state, found = rollout.GenerateState(stack.args(rollout_top_p=0.9)), []
    for kind, route in ("Anthropic", "/v1/messages"), ("OpenAI", "/v1/chat/completions"):
        make = getattr(module(f"agent.adapters.{kind.lower()}"), f"{kind}Adapter")
        adapter = make(tokenizer=state.tokenizer, sglang_url=stack.url, tool_parser="qwen25", reasoning_parser="qwen3")
        adapter.open_session("s", sampling_defaults=state.sampling_params, max_context_tokens=4000)
        stack.script.turns, messages = [call("ls"), "Done."], [{"role": "user", "content": "List."}]
        tool = LIST_TOOL if kind == "OpenAI" else {"name": "ls", "input_schema": LIST_TOOL["function"]["parameters"]}
        body = dict(model="m", max_tokens=32000, temperature=1, messages=messages, tools=[tool])
        async with TestClient(
            TestServer(adapter.app), headers={"Authorization": "Bearer s"}, raise_for_status=True
        ) as client:
            reply = await (await client.post(route, json=body)).json()
            if kind == "Anthropic":
                stack.script.calls.append((use := reply["content"][-1])["name"])
                result = {"type": "tool_result", "tool_use_id": use["id"], "content": "a"}
                messages += [{"role": "assistant", "content": reply["content"]}, {"role": "user", "content": [result]}]
            else:
                [use] = (message := reply["choices"][0]["message"])["tool_calls"]
                stack.script.calls.append(use["function"]["name"])
                messages += [message, {"role": "tool", "tool_call_id": use["id"], "content": "a"}]
            assert "Done." in await (await client.post(route, json=body)).text()
        found += await adapter.finish_session("s", base_sample=Sample(index=0, prompt=""), reward=1.0)
    return outcomes(found)


async def rollout_buffer(stack, patches):
    """The generator continues a chat after an abort."""
    import openai

    own = importlib.import_module("slime_plugins.rollout_buffer.generator.base_generator")
    patches.setattr(own, "sleep", lambda seconds: None)
    client = openai.OpenAI(base_url=f"{stack.url}/v1", api_key="none")
    stack.script.turns, params = ["a" * 2500, "42"], dict(max_tokens=3000, temperature=0.8, top_p=0.9)
    task = asyncio.create_task(
        asyncio.to_thread(own.query_single_turn, client, [{"role": "user", "content": "Hi"}], params)
    )
    await generating(stack)
    abort_all(stack)
    messages, reason = await task
    return [(reason, messages[-1]["content"][-3:])]


_NUMBERS = itertools.count()


def groups(count):
    numbers = itertools.islice(_NUMBERS, count)
    return [
        [Sample(index=2 * n + i, group_index=n, prompt=CHAT.format(n), label="42") for i in range(2)] for n in numbers
    ]


async def whole_rollout(stack, patches):
    """Oversample, abort the rest, and evaluate."""
    kept = [f"\n{number}<" for number in range(1, 3)]
    patches.setattr(sys.modules[__name__], "_NUMBERS", itertools.count(1))
    args = stack.args(over_sampling_batch_size=4, partial_rollout=True, rollout_max_response_len=3000)
    decode = rollout.GenerateState(args).tokenizer.decode
    stack.script.turns = [lambda body: RIGHT if any(one in decode(body["input_ids"]) for one in kept) else "a" * 2500]
    output, aborted = await rollout.generate_rollout_async(args, 0, groups)
    (path := stack.directory / "eval.jsonl").write_text(json.dumps({"input": "6 * 7?", "label": "42"}) + "\n")
    stack.script.turns, sampling = [RIGHT], dict(temperature=0.6, top_p=0.7, top_k=-1, max_response_len=50)
    keys = dict(input_key="input", label_key="label", n_samples_per_eval_prompt=2)
    config = module("utils.eval_config").EvalDatasetConfig("e", str(path), **keys, **sampling)
    evaluated = (await rollout.eval_rollout_single_dataset(args, 0, config))["e"]["samples"]
    return outcomes([output.samples, aborted, evaluated])


async def fully_async(stack, patches):
    own, http = module("rollout.fully_async_rollout"), module("utils.http_utils")
    patches.setattr(http, "_http_client", None)  # The worker's loop takes over the client.
    http.init_http_client(args := stack.args(sglang_server_concurrency=2))
    stack.script.turns, buffer = [RIGHT], SimpleNamespace(get_samples=groups, add_samples=len)
    found = await asyncio.to_thread(own.generate_rollout_fully_async, args, 0, buffer)
    await asyncio.to_thread(buffer.consumers["fully_async"].close)
    return outcomes(getattr(found, "samples", found))
