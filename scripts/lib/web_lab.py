"""Fixtures for the scripts that test the web console and the HTTP API: a broker, an API client and a browser."""

import base64
import contextlib
import functools
import json
import os
import shutil
import tempfile
import urllib.error
import urllib.parse
import urllib.request
from pathlib import Path

import brokers

ROOT = Path(__file__).resolve().parents[2]
BROKER, PORT = os.environ["BROKER"], int(os.environ["CLUSTER_PORT"])
AUTHORIZER = "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer"
TIMEOUT_S = int(os.environ.get("TIMEOUT_S", 90))

# A connection error or an HTTP error counts as false.
wait_until = functools.partial(brokers.wait_until, timeout_s=TIMEOUT_S, ignoring=OSError)
brokers.exit_on_sigterm()


def quote(name):
    return urllib.parse.quote(name, safe="")


class Api:
    """A client of one node's HTTP port. `login` is USER:PASSWORD."""

    def __init__(self, port, login=None, scheme="http"):
        self.port, self.origin, self.headers = (
            port,
            f"{scheme}://127.0.0.1:{port}",
            {"Content-Type": "application/json"},
        )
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


class WebBroker(brokers.Broker):
    """A single node in a temporary directory. Clients connect to `port`, and HTTP is two ports above."""

    def __init__(self, *flags, port=PORT, binary=BROKER, protocol="PLAINTEXT"):
        self.port, self.api = port, Api(port + 2)
        self.folder = tempfile.TemporaryDirectory(prefix="corelog-web-")
        # --metrics is the alias of --http that older builds know too.
        addresses = ["--listen", f"{protocol}://127.0.0.1:{port}", "--metrics", f"127.0.0.1:{port + 2}"]
        data = Path(self.folder.name, "data")
        super().__init__([binary, *addresses, *flags, "--data-dir", data], data.with_name("log"))

    def __enter__(self):
        with contextlib.ExitStack() as cleanup:
            cleanup.push(self)
            self.start()
            wait_until("the broker", self.check_alive)
            cleanup.pop_all()
        return self

    def __exit__(self, *_):
        self.kill()
        self.folder.cleanup()

    def check_alive(self):
        """Fails if the broker has exited, has logged a panic or is not ready."""
        self.check_running()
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
        context.route(lambda url: "/api/v1/" not in url and "/registry/" not in url and url.startswith("http"), serve)
    return context
