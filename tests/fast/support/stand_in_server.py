"""A bigram model behind SGLang's /generate, with a prefix cache and a fixed time per token.

As a program, it stands for a Python that is asked to run a server: `stand_in_server.py -m MODULE --port PORT ...`.
"""

import argparse
import asyncio
import contextlib
import os
import subprocess
import sys
import threading

import numpy as np
from aiohttp import web

LETTERS = "abcdefghijklmnopqrstuvwxyz0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZ"
VOCABULARY = len(LETTERS) + 1
END = len(LETTERS)


class StandIn:
    """`drift` moves the logits from those of other stand-ins. The server exits at its request number `dies_at`."""

    def __init__(self, *, token_s=0.0, drift=0.0, letters=LETTERS, dies_at=None, context=999, drafts=False):
        rng = np.random.default_rng(0)
        self.logits = 2 * rng.normal(size=(VOCABULARY, VOCABULARY)) + drift * rng.normal(size=(VOCABULARY, VOCABULARY))
        self.logits[:, END] = 3.0
        self.calls, self.context, self._drafts = [], context, drafts
        self._token_s, self._letters, self._dies_at = token_s, [*letters, ""], dies_at
        self._rng = np.random.default_rng(1)
        self._cache = set()

    def logprobs(self, previous, temperature=1.0):
        scaled = self.logits[previous] / temperature
        return scaled - np.logaddexp.reduce(scaled)

    def answer(self, prompt, sampling):
        """Return [logprob, token, None] for each token of an answer, which ends with END unless that is ignored."""
        entries, token = [], prompt[-1]
        bias = np.array([sampling.get("logit_bias", {}).get(str(one), 0) for one in range(VOCABULARY)])
        while len(entries) < sampling["max_new_tokens"]:
            logprobs = self.logprobs(token, sampling.get("temperature") or 1.0)
            token = int(np.argmax(logprobs + bias + self._rng.gumbel(size=VOCABULARY)))
            entries.append([logprobs[token], token, None])
            if token == END and not sampling.get("ignore_eos"):
                break
        return entries

    def record(self, groups=3, samples=2, turns=2, temperature=1.0, seed=0):
        """Return the samples of an agent's rollout, as slime saves them."""
        rng = self._rng = np.random.default_rng([2, seed])  # A server must not repeat these draws.
        made = []
        for group in range(groups):
            prompt = rng.integers(END, size=10).tolist()
            for _ in range(samples):
                tokens, mask, logprobs = list(prompt), [], []
                for turn in range(turns):
                    tool = rng.integers(END, size=3 * bool(turn)).tolist()
                    entries = self.answer(tokens + tool, {"max_new_tokens": 30, "temperature": temperature})
                    tokens += tool + [entry[1] for entry in entries]
                    mask += [0] * len(tool) + [1] * len(entries)
                    logprobs += [0.0] * len(tool) + [float(entry[0]) for entry in entries]
                response = "".join(self._letters[token] for token in tokens[len(prompt) :])
                sample = dict(group_index=group, tokens=tokens, response=response, response_length=len(mask))
                made.append(sample | dict(loss_mask=mask, rollout_log_probs=logprobs))
        return made

    async def _handle(self, request):
        body = await request.json() if request.method == "POST" else None
        call = {"route": request.path, "body": body, "key": request.headers.get("X-SMG-Routing-Key")}
        self.calls.append(call)
        if len(self.calls) == self._dies_at:
            print("RuntimeError: CUDA error: an illegal memory access", flush=True)
            os._exit(3)
        if request.path == "/flush_cache":
            self._cache.clear()
        if request.path != "/generate":
            return web.json_response({"version": "0.1", "vocab_size": VOCABULARY, "api_key": "SECRET", "dp_size": 2})
        prompt, new = len(body["input_ids"]), body["sampling_params"]["max_new_tokens"]
        if prompt >= self.context - 6 or not 0 <= new <= self.context - prompt:
            return web.json_response({"error": {"message": "It exceeds the context."}}, status=400)
        call["meta"] = meta = self._generate(body)
        await asyncio.sleep(self._token_s * len(meta["output_token_logprobs"]))
        return web.json_response({"meta_info": meta})

    def _generate(self, body):
        prompt = body["input_ids"]
        cached = max(length for length in range(len(prompt)) if not length or tuple(prompt[:length]) in self._cache)
        room = min(body["sampling_params"]["max_new_tokens"], self.context - 2 - len(prompt))
        entries = self.answer(prompt, body["sampling_params"] | {"max_new_tokens": room})
        tokens = prompt + [entry[1] for entry in entries]
        self._cache.update(tuple(tokens[:length]) for length in range(len(tokens)))
        reason = "length" if len(entries) == room else "stop"
        meta = {"output_token_logprobs": entries, "cached_tokens": cached, "finish_reason": {"type": reason}}
        if self._drafts and entries:
            meta["spec_verify_ct"] = 1
        if (start := body.get("logprob_start_len")) is not None:
            rows = [self.logprobs(token) for token in prompt[start:-1]]
            scores = [None, *(row[token] for row, token in zip(rows, prompt[start + 1 :], strict=True))]
            pairs = zip(scores, prompt[start:], strict=True)
            meta["input_token_logprobs"] = [[score, token, self._letters[token]] for score, token in pairs]
            likeliest = [sorted(row, reverse=True)[: body.get("top_logprobs_num", 0)] for row in rows]
            meta["input_top_logprobs"] = [None, *([[logprob, 0, None] for logprob in row] for row in likeliest)]
        return meta

    async def listen(self, port=0):
        runner = web.ServerRunner(web.Server(self._handle, handler_cancellation=True), shutdown_timeout=0.1)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", port).start()
        self.url = f"http://127.0.0.1:{runner.addresses[0][1]}"
        return runner

    @contextlib.contextmanager
    def serving(self):
        """Serve in a thread."""
        loop = asyncio.new_event_loop()
        runner = loop.run_until_complete(self.listen())
        thread = threading.Thread(target=loop.run_forever)
        thread.start()
        try:
            yield self
        finally:
            loop.call_soon_threadsafe(loop.stop)
            thread.join()
            loop.run_until_complete(runner.cleanup())
            loop.close()


async def _main():
    parser = argparse.ArgumentParser(allow_abbrev=False)
    parser.add_argument("-m")
    parser.add_argument("--port", type=int)
    parser.add_argument("--token-s", type=float, default=0.0)
    parser.add_argument("--dies-at", type=int)
    parser.add_argument("--random-seed", type=int)
    parser.add_argument("--dies-with-seed", type=int, help="Other starts ignore --dies-at.")
    args, _ = parser.parse_known_args()
    if args.dies_with_seed not in (None, args.random_seed):
        args.dies_at = None
    if args.m.startswith("sglang_router"):
        os.execv(sys.executable, [sys.executable, *sys.argv[1:]])
    # Like SGLang's scheduler, this child does not end with its parent.
    subprocess.Popen(["/bin/sh", "-c", "sleep 600; :", *sys.argv])
    print("The stand-in starts.", flush=True)
    await StandIn(token_s=args.token_s, dies_at=args.dies_at).listen(args.port)
    await asyncio.sleep(600)


if __name__ == "__main__":
    asyncio.run(_main())
