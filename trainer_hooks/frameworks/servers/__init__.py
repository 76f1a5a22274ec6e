"""The rollout manager's process, which supervises the servers and routers.

`process.py` and `port_claims.py` run in the framework's engine actors, each of which starts one server.
"""
