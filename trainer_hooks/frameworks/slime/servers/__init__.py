"""Start slime's rollout servers, and supervise them and their routers from the rollout manager's process."""
