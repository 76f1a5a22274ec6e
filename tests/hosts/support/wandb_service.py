"""A stand-in for W&B's service on this machine, for W&B's real client.

It gives every query the same answer, and stores nothing. So it accepts any key, and a resumed run has no earlier steps.
"""

import contextlib
import http.server
import json
import threading

import psutil

_PROJECT = dict(id="p", name="p", entity=dict(id="e", name="e"))
_ANSWER = dict(
    viewer=dict(id="v", entity="e", username="e", flags="{}", teams=dict(edges=[])),
    serverInfo=dict(features=[]),
    model=dict(bucket=None),
    upsertBucket=dict(bucket=dict(id="a", name="a", displayName="a", config="{}", project=_PROJECT), inserted=True),
    createRunFiles=dict(runID="a", uploadHeaders=[], files=[]),
)


@contextlib.contextmanager
def wandb_service(directory):
    """Yield the client's environment, and an event. While that is set, the service answers with 503."""
    is_down = threading.Event()

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            self.rfile.read(int(self.headers.get("content-length", 0)))
            body = json.dumps(dict(data=_ANSWER)).encode()
            self.send_response(503 if is_down.is_set() else 200)
            self.send_header("content-length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_):
            pass

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        settings = dict(BASE_URL=f"http://127.0.0.1:{server.server_port}", API_KEY="0" * 40, ERROR_REPORTING="false")
        settings |= dict.fromkeys(("X_DISABLE_STATS", "X_DISABLE_META", "X_DISABLE_MACHINE_INFO"), "true")
        settings |= dict.fromkeys(("DIR", "CONFIG_DIR", "CACHE_DIR", "DATA_DIR"), str(directory))
        environment = {f"WANDB_{name}": value for name, value in settings.items()}
        # The stand-in is also the proxy, so that no request leaves this machine.
        proxies = dict.fromkeys(("http_proxy", "https_proxy"), settings["BASE_URL"]) | dict(no_proxy="127.0.0.1")
        try:
            yield environment | proxies | {name.upper(): value for name, value in proxies.items()}, is_down
        finally:
            server.shutdown()
            _end_helpers(directory)


def _end_helpers(directory):
    """End the helper processes of this test's clients. Those that a restart has abandoned would retry for days."""
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error):
            if process.name() == "wandb-core" and process.environ().get("WANDB_DIR") == str(directory):
                process.kill()
