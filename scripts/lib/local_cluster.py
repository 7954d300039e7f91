"""Corelog nodes on free ports of loopback.

    with LocalCluster(corelog, tmp_path, SMALL_NODE, size=3) as cluster:
        cluster.run("topic create orders")
"""

import contextlib
import ssl
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path
from typing import Any, Self

from brokers import TIMEOUT_S, Broker, Cluster, controller_list, free_port

SMALL_NODE = "--shards 1 --memory 256MiB --journal 32MiB"
AUTHORIZER = "--set authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer"
MAX_CONTROLLERS = 3


class Node(Broker):
    """A node with the data directory `data`, and its log beside it. It keeps its ports when it starts again."""

    def __init__(self, binary: str, data: Path, flags: str, protocol: str, **options: Any) -> None:
        self.data = data
        self.port = free_port()
        self.address = f"127.0.0.1:{self.port}"
        self.http = f"127.0.0.1:{free_port()}"
        own = ["--data-dir", data, "--listen", f"{protocol}://{self.address}", "--http", self.http]
        super().__init__([binary, *own, *flags.split()], f"{data}.log", **options)

    def wait_until_ready(self, query: str = "") -> None:
        def is_ready() -> bool:
            connection = HTTPConnection(self.http, timeout=TIMEOUT_S)
            if "metrics on https:" in self.printed():
                connection = HTTPSConnection(self.http, timeout=TIMEOUT_S, context=ssl._create_unverified_context())
            with contextlib.closing(connection):
                connection.request("GET", f"/ready{query}")
                return connection.getresponse().status == 200

        self.wait_until_started()
        self.wait_until(f"the readiness of {self.data.name}", is_ready, ignoring=OSError)


class LocalCluster(Cluster):
    """A single node, or several with ids from 0. The files of node 0 are `folder`/`name`0 and `folder`/`name`0.log.

    A `with` block starts the nodes, and waits until they are ready. It fails at its end if a node has exited
    unexpectedly or has logged a panic. `options` go to subprocess.Popen.
    """

    nodes: dict[int, Node]

    def __init__(
        self,
        binary: str,
        folder: Path,
        flags: str,
        *,
        size: int = 1,
        name: str = "node",
        protocol: str = "PLAINTEXT",
        **options: Any,
    ) -> None:
        super().__init__(binary, name=name)
        peers = {node: f"127.0.0.1:{free_port()}" for node in range(size)}
        controllers = controller_list(dict(list(peers.items())[:MAX_CONTROLLERS]))
        for node, peer in peers.items():
            member = f"--node-id {node} --cluster-listen {peer} --controllers {controllers}" if size > 1 else ""
            self.nodes[node] = Node(binary, folder / f"{name}{node}", f"{member} {flags}", protocol, **options)
            self.addresses[node] = self.nodes[node].address
        # The settings of a librdkafka client.
        self.client: dict[str, Any] = {"bootstrap.servers": self.bootstrap(), "log_level": 0}

    def __enter__(self) -> Self:
        try:
            for node in [self.start(it) for it in self.nodes]:
                node.wait_until_ready()
        except BaseException:
            self.kill_all()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        try:
            self.check_running()
        finally:
            self.kill_all()
        for node in self.nodes.values():
            _before, panic, rest = node.log.read_text(errors="replace").partition("panicked")
            assert not panic, f"{node.log} has a panic: {rest[:4000]}"
