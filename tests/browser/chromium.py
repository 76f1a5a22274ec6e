"""Drive a headless Chromium through its DevTools pipe, on pages that this machine serves.

It needs no library, so it also works in the frameworks' environments.
"""

import base64
import contextlib
import itertools
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import tempfile
import time

from starlette.applications import Starlette

from megatron_rollout.distributed.ports import bind_socket
from megatron_rollout.http.app import serve
from trainer_hooks.view import dashboard
from trainer_hooks.view.feed import Feed

CHROMIUM = shutil.which("chromium")
MISSING = "needs Chromium (Debian: apt-get install chromium)"
WAIT_S = 60
_DISABLED = ("background-networking", "component-update", "sync", "gpu", "quic", "extensions")


@contextlib.contextmanager
def served(run):
    """Serve a run's dashboard without a token, and provide the server."""
    with contextlib.closing(Feed(run)) as feed:
        server = serve(Starlette(routes=dashboard.routes(feed)), bind_socket("127.0.0.1", 0))
        try:
            yield server
        finally:
            server.stop()


class Browser:
    """One tab. `errors` has what its page has logged as an error, including uncaught exceptions and failed requests."""

    def __init__(self):
        self._profile = tempfile.TemporaryDirectory(ignore_cleanup_errors=True)
        self._socket, theirs = socket.socketpair()
        self._socket.settimeout(WAIT_S)
        command = [CHROMIUM, "--headless", "--no-first-run", "--hide-scrollbars", "--remote-debugging-pipe"]
        command += [
            *(f"--disable-{what}" for what in _DISABLED),
            f"--user-data-dir={self._profile.name}",
            "about:blank",
        ]
        command += ["--no-proxy-server", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"]
        command += ["--no-sandbox"] * (os.geteuid() == 0)  # The browser does not start as root without this.
        with theirs:  # Chromium reads commands from descriptor 3, and replies on 4.
            shell = ["sh", "-c", 'exec "$@" 3<&0 4<&0 </dev/null', "sh", *command]
            quiet = subprocess.DEVNULL
            self._process = subprocess.Popen(shell, stdin=theirs, stdout=quiet, stderr=quiet, start_new_session=True)
        self._ids, self._received, self._session, self.errors = itertools.count(1), b"", None, []
        target = self.call("Target.createTarget", url="about:blank")["targetId"]
        self._session = self.call("Target.attachToTarget", targetId=target, flatten=True)["sessionId"]
        for domain in ("Runtime", "Log"):
            self.call(f"{domain}.enable")
        self.call("Emulation.setFocusEmulationEnabled", enabled=True)

    def close(self):
        os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait(WAIT_S)
        self._socket.close()
        self._profile.cleanup()

    def call(self, method, **params):
        message = dict(id=next(self._ids), method=method, params=params)
        self._socket.sendall(
            json.dumps(message | ({"sessionId": self._session} if self._session else {})).encode() + b"\0"
        )
        while (reply := self._receive()).get("id") != message["id"]:
            if reply.get("method") == "Runtime.exceptionThrown":
                self.errors.append(reply["params"]["exceptionDetails"]["exception"]["description"])
            elif reply.get("method") == "Log.entryAdded" and reply["params"]["entry"]["level"] == "error":
                self.errors.append(reply["params"]["entry"]["text"])
        if "error" in reply:
            raise RuntimeError(f"{method}: {reply['error']}")
        return reply["result"]

    def _receive(self):
        while b"\0" not in self._received:
            if not (piece := self._socket.recv(1 << 20)):
                raise RuntimeError("Chromium has exited")
            self._received += piece
        message, _, self._received = self._received.partition(b"\0")
        return json.loads(message)

    def resize(self, width, height=900):
        self.call("Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=False)

    def open(self, url, width=1440, theme="light"):
        """Load a dashboard, and wait until it has shown the server's first reply."""
        self.leave()
        self.resize(width)
        self.call("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": theme}])
        self.call("Page.navigate", url=url)
        self.wait("typeof nextRefresh == 'number'")

    def leave(self):
        self.call("Page.navigate", url="about:blank")
        self.run("0")
        self.errors.clear()

    def run(self, script):
        """Return the value of a script, or that of its promise."""
        reply = self.call("Runtime.evaluate", expression=script, returnByValue=True, awaitPromise=True)
        if "exceptionDetails" in reply:
            raise RuntimeError(f"{script}: {reply['result'].get('description')}")
        return reply["result"].get("value")

    def wait(self, condition, timeout_s=WAIT_S):
        deadline = time.monotonic() + timeout_s
        while not self.run(f"(() => {{ try {{ return Boolean({condition}); }} catch {{}} }})()"):
            assert time.monotonic() < deadline, (
                f"{condition} is false; errors: {self.errors}; page: {self.text()[:3000]}"
            )
            time.sleep(0.03)

    def wait_for_text(self, selector, text, timeout_s=WAIT_S):
        self.wait(f"{_element(selector)}.innerText.includes({json.dumps(text)})", timeout_s)

    def refresh(self):
        """Let the page refresh now, and return once it has drawn the result."""
        self.wait("nextRefresh && !clearTimeout(nextRefresh)")  # The page's own refresh must not begin beside this one.
        self.run("refresh().then(refreshSamples)")

    def each(self, selector, expression="e.innerText"):
        """Return the value of an expression for each displayed element `e` that matches."""
        found = f"[...document.querySelectorAll({json.dumps(selector)})].filter(e => e.checkVisibility())"
        return self.run(f"{found}.map(e => {expression})")

    def text(self, selector="body"):
        """Return the displayed text of the elements that match, in one line."""
        return re.sub(r"\s+", " ", " ".join(self.each(selector))).strip()

    def box(self, selector):
        """Return an element's `x`, `y`, `width`, `height`, `top` and so on, in the window."""
        return self.run(f"{_element(selector)}.getBoundingClientRect().toJSON()")

    def point(self, selector):
        """Scroll to an element, move the mouse to its middle, and return that position."""
        self.run(f"{_element(selector)}.scrollIntoView({{block: 'center'}})")
        box = self.box(selector)
        at = dict(x=box["x"] + box["width"] / 2, y=box["y"] + box["height"] / 2)
        self.call("Input.dispatchMouseEvent", type="mouseMoved", **at)
        return at

    def click(self, selector):
        at = self.point(selector)
        for kind in ("mousePressed", "mouseReleased"):
            self.call("Input.dispatchMouseEvent", type=kind, button="left", clickCount=1, **at)

    def press(self, key):
        code = {"Tab": 9, "Enter": 13, "ArrowLeft": 37, "ArrowRight": 39}[key]
        for kind in ("rawKeyDown", "keyUp"):
            self.call("Input.dispatchKeyEvent", type=kind, key=key, windowsVirtualKeyCode=code)

    def enter(self, selector, value):
        """Choose an entry of a menu, or fill in a field."""
        notify = "for (const kind of ['input', 'change']) e.dispatchEvent(new Event(kind))"
        self.run(f"{{ const e = {_element(selector)}; e.value = {json.dumps(value)}; {notify}; }}")

    def screenshot(self):
        """Return a PNG file of the whole page."""
        width, height = self.run("scrollTo(0, 0); [innerWidth, Math.ceil(document.body.offsetHeight)]")
        clip = dict(x=0, y=0, width=width, height=height, scale=1)
        return base64.b64decode(self.call("Page.captureScreenshot", clip=clip, captureBeyondViewport=True)["data"])


def _element(selector):
    return f"document.querySelector({json.dumps(selector)})"
