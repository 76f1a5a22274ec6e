"""Write a tool call as each model family does, without the server's own description of the formats."""

import json


def raw(value):
    return value if isinstance(value, str) else json.dumps(value)


def hermes(name, arguments):
    return f"<tool_call>\n{json.dumps({'name': name, 'arguments': arguments})}\n</tool_call>"


def coder(name, arguments):
    body = "".join(f"<parameter={key}>\n{raw(value)}\n</parameter>\n" for key, value in arguments.items())
    return f"<tool_call>\n<function={name}>\n{body}</function>\n</tool_call>"


def glm(name, arguments):
    body = "".join(f"<arg_key>{key}</arg_key><arg_value>{raw(value)}</arg_value>" for key, value in arguments.items())
    return f"<tool_call>{name}{body}</tool_call>"


def minimax(name, arguments):
    body = "".join(f'<parameter name="{key}">{raw(value)}</parameter>\n' for key, value in arguments.items())
    return f'<minimax:tool_call>\n<invoke name="{name}">\n{body}</invoke>\n</minimax:tool_call>'


def dsml(name, arguments):
    body = "".join(
        f'<｜DSML｜parameter name="{key}" string="{json.dumps(isinstance(value, str))}">{raw(value)}</｜DSML｜parameter>\n'
        for key, value in arguments.items()
    )
    return (
        f'<｜DSML｜function_calls>\n<｜DSML｜invoke name="{name}">\n{body}</｜DSML｜invoke>\n</｜DSML｜function_calls>'
    )


def gemma_value(value):
    if isinstance(value, dict):
        keys = {key: key if key.isalnum() else gemma_value(key) for key in sorted(value)}
        return "{" + ",".join(f"{written}:{gemma_value(value[key])}" for key, written in keys.items()) + "}"
    if isinstance(value, list):
        return f"[{','.join(map(gemma_value, value))}]"
    return f'<|"|>{value}<|"|>' if isinstance(value, str) else json.dumps(value)


def gemma(name, arguments):
    return f"<|tool_call>call:{name}{gemma_value(arguments)}<tool_call|>"


def olmo(name, arguments):
    body = ", ".join(f"{key}={json.dumps(value)}" for key, value in arguments.items())
    return f"<function_calls>{name}({body})</function_calls>"


def named(template):
    return lambda name, arguments: template.format(name, json.dumps(arguments, ensure_ascii=False))


WRITERS = {
    "hermes": hermes,
    "qwen3_coder": coder,
    "glm": glm,
    "deepseekv3": named("<｜tool▁call▁begin｜>function<｜tool▁sep｜>{}\n```json\n{}\n```<｜tool▁call▁end｜>"),
    "deepseekv31": named("<｜tool▁call▁begin｜>{}<｜tool▁sep｜>{}<｜tool▁call▁end｜>"),
    "deepseekv32": dsml,
    "kimi_k2": named("<|tool_call_begin|>functions.{}:0<|tool_call_argument_begin|>{}<|tool_call_end|>"),
    "llama3": named('{{"name": "{}", "parameters": {}}}'),
    "minimax-m2": minimax,
    "gemma4": gemma,
    "olmo3": olmo,
    "nemotron_json": named('<TOOLCALL>[{{"name": "{}", "arguments": {}}}]</TOOLCALL>'),
    "mistral": named('[TOOL_CALLS][{{"name": "{}", "arguments": {}}}]'),
}
