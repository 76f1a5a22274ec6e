"""Code that runs in the rollout manager's process, and supervises the rollout servers and routers.

`process.py` and `port_claims.py` run in the framework's engine actors, each of which starts one server.
"""
