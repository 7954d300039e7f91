"""A client of the HTTP API."""

import base64
import functools
import json
import urllib.error
import urllib.request
from typing import Any

import brokers

TIMEOUT_S = 90

# A connection error or an HTTP error counts as false.
wait_until = functools.partial(brokers.wait_until, timeout_s=TIMEOUT_S, ignoring=OSError)


class Api:
    """`address` is that of a node's --http. `login` is USER:PASSWORD."""

    def __init__(self, address: str, login: str | None = None, scheme: str = "http") -> None:
        self.origin = f"{scheme}://{address}"
        self.headers = {"Content-Type": "application/json"}
        if login:
            self.headers["Authorization"] = "Basic " + base64.b64encode(login.encode()).decode()

    def call(self, method: str, path: str, body: object = None) -> Any:
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(f"{self.origin}/api/v1{path}", data, self.headers, method=method)
        try:
            with urllib.request.urlopen(request, timeout=TIMEOUT_S) as response:
                return json.loads(response.read() or "null")
        except urllib.error.HTTPError as error:
            raise OSError(f"{method} {path}: {error.code} {error.read().decode()}") from None

    def get(self, path: str) -> Any:
        return self.call("GET", path)

    def metrics(self) -> str:
        with urllib.request.urlopen(f"{self.origin}/metrics", timeout=TIMEOUT_S) as response:
            return response.read().decode()
