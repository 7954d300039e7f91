"""Fixtures for the scripts that test the web console and the HTTP API: a broker, an API client and a browser."""

import base64
import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.parse
import urllib.request
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
BROKER, PORT = os.environ["BROKER"], int(os.environ["CLUSTER_PORT"])
AUTHORIZER = "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer"
TIMEOUT_S = int(os.environ.get("TIMEOUT_S", 90))

# Lets the `with` blocks stop their processes when `timeout` ends the script.
signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))


def wait_until(description, condition, timeout_s=TIMEOUT_S):
    """Returns the first true result of `condition`. A connection error or an HTTP error counts as false."""
    deadline, result = time.monotonic() + timeout_s, None
    while time.monotonic() < deadline:
        try:
            if result := condition():
                return result
        except OSError as error:
            result = error
        time.sleep(0.1)
    raise AssertionError(f"timed out waiting for {description}; the last result was {result!r}")


def quote(name):
    return urllib.parse.quote(name, safe="")


class Api:
    """A client of one node's HTTP port. `login` is USER:PASSWORD."""

    def __init__(self, port, login=None, scheme="http"):
        self.port, self.origin, self.headers = port, f"{scheme}://127.0.0.1:{port}", {"Content-Type": "application/json"}
        if login:
            self.headers["Authorization"] = "Basic " + base64.b64encode(login.encode()).decode()

    def call(self, method, path, body=None):
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(f"{self.origin}/api/v1{path}", data, self.headers, method=method)
        try:
            with urllib.request.urlopen(request, timeout=TIMEOUT_S) as response:
                return json.loads(response.read() or "null")
        except urllib.error.HTTPError as error:
            raise OSError(f"{method} {path}: {error.code} {error.read().decode()}") from None

    def get(self, path):
        return self.call("GET", path)

    def probe(self, path):
        """Returns the text of /ready, /live or /metrics. Raises an error unless the status is 200."""
        with urllib.request.urlopen(self.origin + path, timeout=TIMEOUT_S) as response:
            return response.read().decode()


class Broker(contextlib.AbstractContextManager):
    """A single node in a temporary directory. Clients connect to `port`, and HTTP is two ports above."""

    def __init__(self, *flags, port=PORT, binary=BROKER, protocol="PLAINTEXT"):
        self.port, self.api = port, Api(port + 2)
        self.command = [binary, "--listen", f"{protocol}://127.0.0.1:{port}", "--http", f"127.0.0.1:{port + 2}", *flags]

    def __enter__(self):
        with contextlib.ExitStack() as cleanup:
            folder = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="corelog-web-")))
            self.log = folder / "log"
            with self.log.open("w") as log:
                self.process = subprocess.Popen([*self.command, "--data-dir", folder / "data"], stdout=log, stderr=log)
            cleanup.callback(self.process.wait)
            cleanup.callback(self.process.kill)
            wait_until("the broker", self.check_alive)
            self.cleanup = cleanup.pop_all()
        return self

    def __exit__(self, *_):
        self.cleanup.close()

    def check_alive(self):
        """Fails if the broker has exited, has logged a panic or is not ready."""
        assert self.process.poll() is None, f"the broker has exited:\n{self.log.read_text(errors='replace')[-4000:]}"
        check_no_panic(self.log)
        self.api.probe("/ready")
        return True


def check_no_panic(log):
    text = log.read_text(errors="replace")
    assert "panicked" not in text, f"the broker has logged a panic:\n{text[text.find('panicked') :][:4000]}"


@contextlib.contextmanager
def chromium():
    from playwright.sync_api import sync_playwright

    with sync_playwright() as playwright:
        with contextlib.closing(playwright.chromium.launch(executable_path=shutil.which("chromium"))) as browser:
            yield browser


def new_context(browser, files=None, **options):
    """Returns a browser profile with an empty cache. With `files`, that folder replaces the embedded console."""
    context = browser.new_context(viewport={"width": 1360, "height": 900}, **options)
    context.set_default_timeout(TIMEOUT_S * 1000)

    def serve(route):
        address = urllib.parse.urlsplit(route.request.url)
        # The broker's own headers keep its content security policy in force.
        with urllib.request.urlopen(f"{address.scheme}://{address.netloc}/") as response:
            policy = {"content-security-policy": response.headers["content-security-policy"]}
        file = Path(files, address.path.removeprefix("/").removeprefix("console/") or "index.html")
        route.fulfill(path=file, headers=policy) if file.is_file() else route.fulfill(status=404)

    if files:
        context.route(lambda url: "/api/v1/" not in url and url.startswith("http"), serve)
    return context
