"""A network namespace for each node, joined by a bridge in the namespace of the clients."""

import contextlib
import os
import subprocess

from brokers import Failure, wait_until

NODES = (1, 2, 3)
# The single node of the second cluster, which mirrors the first.
MIRROR = 4
# The host of the clients, the commands and the S3 server.
CLIENTS = 100
KAFKA_PORT = 9092
CLUSTER_PORT = 9093
HTTP_PORT = 9644
# A command after these words ends with the thread that started it, even if the soak itself gets SIGKILL.
WITH_PARENT = ["setpriv", "--pdeathsig=KILL"]


def address(host):
    return f"192.0.2.{host}"


def bootstrap(nodes=NODES):
    return ",".join(f"{address(node)}:{KAFKA_PORT}" for node in nodes)


def http_url(node):
    return f"https://{address(node)}:{HTTP_PORT}"


class Network:
    """A sleeping process holds each namespace, so the namespaces have no names and end with `cleanup`."""

    def __init__(self, cleanup):
        if subprocess.check_output(["ip", "-oneline", "address"]):
            raise Failure("found a configured network, expected the empty namespace that soak.sh creates")
        self.namespaces = {CLIENTS: f"/proc/{os.getpid()}/ns/net"}
        self.run(CLIENTS, "ip link add name lan address 02:00:00:00:00:01 type bridge")
        self.configure(CLIENTS)
        for node in (*NODES, MIRROR):
            self.add(node, cleanup)

    def add(self, node, cleanup):
        holder = subprocess.Popen([*WITH_PARENT, "unshare", "--net", "sleep", "infinity"])
        cleanup.callback(holder.kill)
        self.namespaces[node] = f"/proc/{holder.pid}/ns/net"
        wait_until("a new namespace", lambda: not os.path.samefile(self.namespaces[node], self.namespaces[CLIENTS]))
        self.run(CLIENTS, f"ip link add name node{node} type veth peer name lan netns {holder.pid}")
        self.run(CLIENTS, f"ip link set node{node} master lan up")
        self.configure(node)

    def configure(self, host):
        self.run(host, f"ip address add {address(host)}/24 dev lan")
        self.run(host, "ip link set lan up")
        self.run(host, "ip link set lo up")
        self.run(host, "nft add table ip soak")
        self.run(host, "nft add chain ip soak input { type filter hook input priority 0 ; }")

    def prefix(self, host):
        """Returns the words that run a command on `host`, without a further process."""
        return ["nsenter", f"--net={self.namespaces[host]}"]

    def run(self, host, command):
        return subprocess.check_output(self.prefix(host) + command.split(), text=True)

    @contextlib.contextmanager
    def dropping(self, links):
        """Silently drops the packets of each (sender, receiver). Fails if that has affected no packet."""
        receivers = {receiver for _, receiver in links}
        for sender, receiver in links:
            self.run(receiver, f"nft add rule ip soak input ip saddr {address(sender)} counter drop")
        yield
        rules = "".join(self.run(host, "nft list chain ip soak input") for host in receivers)
        for host in receivers:
            self.run(host, "nft flush chain ip soak input")
        if rules.count("packets 0 ") == len(links):
            raise Failure(f"the network partition {links} has dropped no packet")
