"""A network namespace for each node, joined by a bridge in the namespace of the clients. Needs ip, tc and nft."""

import contextlib
import os
import subprocess

from brokers import Failure, wait_until

# The host of the script itself, with its clients and commands.
CLIENTS = 100
# A command after these words ends with the thread that started it, even if the script itself gets SIGKILL.
WITH_PARENT = ["setpriv", "--pdeathsig=KILL"]
# Selections of packets for `Network.dropping`.
LARGE_PACKETS = "meta length > 1400"
RANDOM_15_PERCENT = "numgen random mod 100 < 15"


def address(host):
    return f"192.0.2.{host}"


def both_ways(host, others):
    return [link for other in others for link in ((host, other), (other, host))]


class Network:
    """A sleeping process holds each namespace, so the namespaces have no names and end with `cleanup`."""

    def __init__(self, nodes, cleanup):
        if subprocess.check_output(["ip", "-oneline", "address", "show", "scope", "global"]):
            raise Failure("found a configured network, expected an empty namespace from `isolated`")
        self.namespaces = {CLIENTS: f"/proc/{os.getpid()}/ns/net"}
        self.run(CLIENTS, "ip link add name lan address 02:00:00:00:00:01 type bridge")
        self.configure(CLIENTS)
        for node in nodes:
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
        self.run(host, "nft add table ip faults")
        self.run(host, "nft add chain ip faults input { type filter hook input priority 0 ; }")

    def prefix(self, host):
        """Returns the words that run a command on `host`, without a further process."""
        return ["nsenter", f"--net={self.namespaces[host]}"]

    def run(self, host, command):
        return subprocess.check_output(self.prefix(host) + command.split(), text=True)

    @contextlib.contextmanager
    def dropping(self, links, selection=""):
        """Silently drops all or the selected packets of each (sender, receiver). Fails if no packet was affected."""
        receivers = {receiver for _, receiver in links}
        for sender, receiver in links:
            self.run(receiver, f"nft add rule ip faults input ip saddr {address(sender)} {selection} counter drop")
        yield
        rules = "".join(self.run(host, "nft list chain ip faults input") for host in receivers)
        for host in receivers:
            self.run(host, "nft flush chain ip faults input")
        if rules.count("packets 0 ") == len(links):
            raise Failure(f"the links {links} have dropped no packet")

    def narrow_uplink(self, node, mbit_per_s):
        return self.limiting(node, "lan", mbit_per_s)

    def narrow_downlink(self, node, mbit_per_s):
        return self.limiting(CLIENTS, f"node{node}", mbit_per_s)

    @contextlib.contextmanager
    def limiting(self, host, device, mbit_per_s):
        """Limits the rate at which a device sends. Its queue holds 100 ms, and a burst lasts 4 ms or two packets."""
        burst = max(3200, round(mbit_per_s * 500))
        self.run(host, f"tc qdisc add dev {device} root tbf rate {mbit_per_s}mbit burst {burst} latency 100ms")
        yield
        self.run(host, f"tc qdisc delete dev {device} root")
