"""Start slime's rollout servers, and supervise them and their routers.

`server.py` and `process.py` run in the engine actors, each of which starts one server. The rollout manager runs the
supervisor, except that without cells, slime's `ServingCluster` starts and watches the servers.
"""
