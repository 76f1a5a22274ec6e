"""The HTTP server of a rollout cell, with the OpenAI and SGLang APIs."""
