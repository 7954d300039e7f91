"""Asks Apache Kafka and Corelog the same questions about address ranges in ACLs, and compares the answers.

The questions are the result of CreateAcls for well-formed and malformed hosts, and the access of clients at several
addresses. On Corelog, the HTTP API and the schema registry must give the same access as the Kafka protocol. The brokers
run in a network namespace of their own. The option -rP shows Kafka's answers.

The super user logs in on a listener of its own. The other clients are User:ANONYMOUS, which is not a super user.
"""

import collections
import contextlib
import http.client
import json
import subprocess

import pytest
import tools
import wire
from brokers import TIMEOUT_S, Broker, Failure, free_port, wait_until
from isolation import isolated
from kafka_server import kafka_command

pytestmark = [pytest.mark.nightly, pytest.mark.root]

TOPIC = "orders"
PASSWORD = "secret-of-the-check"
# Kafka's codes in an ACL.
ANY = 1
TOPIC_RESOURCE = 2
LITERAL = 3
ALL_OPERATIONS = 2
PERMISSIONS = {"Deny": 2, "Allow": 3}
TOPIC_AUTHORIZATION_FAILED = 29
CLUSTER_AUTHORIZATION_FAILED = 31

# A client binds `source`. If `is_dual_stack`, it connects to a listener on [::], and otherwise to one on 127.0.0.1.
# The name of an IPv4 client of the dual-stack listener ends with d.
Caller = collections.namedtuple("Caller", "source is_dual_stack")
CALLERS = {
    "127.0.0.1": Caller("127.0.0.1", False),
    "127.0.0.1d": Caller("127.0.0.1", True),
    "127.0.1.0": Caller("127.0.1.0", False),
    "127.0.1.255d": Caller("127.0.1.255", True),
    "127.0.2.0": Caller("127.0.2.0", False),
    "127.8.0.1": Caller("127.8.0.1", False),
    "127.10.0.1d": Caller("127.10.0.1", True),
    "::1": Caller("::1", True),
    "fd00::": Caller("fd00::", True),
    "fd00::ff": Caller("fd00::ff", True),
    "fd00::100": Caller("fd00::100", True),
    "fe80::1": Caller("fe80::1%lo", True),
}

# Each host is tried in CreateAcls. If the broker accepts it, the check also finds the clients that it matches.
HOSTS = [
    # No range.
    *["*", "", " ", "127.0.0.1", "127.0.0.01", "::1", "0:0:0:0:0:0:0:1", "::ffff:127.0.0.1", "localhost", "no address"],
    # Well-formed ranges, some with host bits.
    *["0.0.0.0/0", "127.0.0.0/8", "127.0.1.0/24", "127.0.0.0/23", "127.0.1.128/25", "127.0.0.1/32", "127.0.0.0/31"],
    *["127.0.0.9/24", "127.0.0.1/0", "128.0.0.0/1", "10.0.0.0/8", "255.255.255.255/32"],
    *["::/0", "::1/128", "::/127", "0:0:0:0:0:0:0:1/128", "fd00::/8", "fd00::/120", "FD00::/120", "fd00::9/120"],
    *["fd00::/119", "fd00::80/121", "fe80::/10", "fe80::1/128", "::/64"],
    # Leading zeros, and short forms.
    *["127.010.0.0/16", "127.000.000.001/32", "0127.0.0.0/8", "127.0.0.0/08", "127.0.0.0/008", "127.0.0.0/0008"],
    *["fd00:0000::/120", "fd00:00000::/120", "fd00::/0120", "127/8", "127.1/32", "127.0.1/32", "2130706433/32"],
    "0x7f.0.0.0/8",
    # Prefix lengths.
    *["127.0.0.0/33", "127.0.0.0/128", "::/129", "127.0.0.0/-1", "127.0.0.0/+8", "::/-1", "::/-0", "::1/+128"],
    *["127.0.0.0/", "::1/", "127.0.0.0/x", "127.0.0.0/8.0", "127.0.0.0/255.0.0.0", "127.0.0.0/4294967304"],
    # IPv4 inside IPv6.
    *["::ffff:127.0.0.0/104", "::ffff:127.0.0.1/128", "::ffff:127.0.0.0/8", "::ffff:7f00:0/104", "::ffff:0:0/96"],
    *["::fffe:0:0/95", "::127.0.0.0/104", "64:ff9b::127.0.0.0/104"],
    # Zone ids and brackets.
    *["fe80::%lo/64", "fe80::%1/64", "fe80::%2/64", "fe80::%missing/64", "fe80::/64%lo", "127.0.0.0%lo/8"],
    *["[::1]/128", "[::1/128]", "[127.0.0.0]/8"],
    # Whitespace.
    *[" 127.0.0.0/8", "127.0.0.0/8 ", "127.0.0.0 /8", "127.0.0.0/ 8", "127.0.0.0/8\n", " ::1/128", "::1/128 "],
    # Several slashes, and other addresses.
    *["127.0.0.0/8/8", "127.0.0.0//8", "127.0.0.0/8/", "::1/128/128", "::1/128/", "/", "/8", "*/8", "localhost/8"],
    *["256.0.0.0/8", "127.0.0.0.0/8", "127.0.0./8", "127.0.0.0/8,10.0.0.0/8", ":::/0", "fd00::1::/64", "g::/8"],
]

# The ACLs of each further question.
COMBINATIONS = [
    [("Allow", "*"), ("Deny", "127.0.0.0/8")],
    [("Allow", "*"), ("Deny", "127.0.1.0/24")],
    [("Allow", "*"), ("Deny", "127.0.0.9/24")],
    [("Allow", "*"), ("Deny", "0.0.0.0/0")],
    [("Allow", "*"), ("Deny", "::/0")],
    [("Allow", "*"), ("Deny", "::1/128")],
    [("Allow", "*"), ("Deny", "fd00::/120")],
    [("Allow", "*"), ("Deny", "fe80::/10")],
    [("Allow", "127.0.0.0/8"), ("Deny", "127.0.1.0/24")],
    [("Allow", "127.0.0.0/8"), ("Deny", "127.0.0.1")],
    [("Allow", "127.0.1.0/24"), ("Deny", "127.0.0.0/8")],
    [("Allow", "127.0.0.1"), ("Deny", "127.0.0.0/8")],
    [("Allow", "fd00::/8"), ("Deny", "fd00::/120")],
    [("Allow", "fd00::ff/128"), ("Deny", "::/0")],
    [("Allow", "127.0.1.0/24"), ("Allow", "fd00::/120")],
]

# The hosts of DescribeAcls filters, while one ACL has the first of them.
FILTERS = ["127.0.0.9/24", "127.0.0.0/24", "127.0.0.9", "127.0.0.0/8", "127.0.0.0/33"]

# The subjects for which Corelog differs from Kafka on purpose, each with the answers that replace Kafka's. A refused
# ACL needs only {"CreateAcls": "error 42"}.
INTENDED_DIFFERENCES = {
    # Corelog compares a single address by its value. Kafka compares the text with Java's spelling of the address.
    "Allow '::1'": dict.fromkeys(["Fetch", "InitProducerId"], "::1"),
    "Allow '::ffff:127.0.0.1'": dict.fromkeys(["Fetch", "InitProducerId"], "127.0.0.1 127.0.0.1d"),
    # Both ignore the zone of a range. Kafka also requires the interface to exist, which depends on the machine.
    "Allow 'fe80::%missing/64'": {"CreateAcls": "accepted", "DescribeAcls": "unchanged", "Fetch": "fe80::1"},
}

ACL_SUBJECTS = {
    ", ".join(f"{permission} {host!r}" for permission, host in acls): acls
    for acls in [*([("Allow", host)] for host in HOSTS), *COMBINATIONS]
}
FILTER_SUBJECTS = {f"filter {host!r}": host for host in FILTERS}


def add_addresses():
    sources = [it.source.removesuffix("%lo") for it in CALLERS.values() if it.source.startswith("f")]
    commands = [f"address add {source}/128 dev lo nodad" for source in sources]
    subprocess.run(["ip", "-batch", "-"], input="\n".join(commands) + "\n", text=True, check=True)


class Server:
    """One node of Kafka or Corelog, with the same settings."""

    def __init__(self):
        self.ports = {name: free_port() for name in ["ADMIN", "IPV4", "DUAL", "CONTROLLER", "http", "registry"]}
        self.admin = None

    def settings(self, *more_listeners):
        hosts = dict.fromkeys(["ADMIN", "IPV4", "DUAL", *more_listeners], "127.0.0.1")
        listeners = lambda hosts: ",".join(f"{name}://{host}:{self.ports[name]}" for name, host in hosts.items())
        login = f'required username="admin" password="{PASSWORD}" user_admin="{PASSWORD}";'
        login = f"org.apache.kafka.common.security.plain.PlainLoginModule {login}"
        return [
            f"listeners={listeners(hosts | {'DUAL': '[::]'})}",
            f"advertised.listeners={listeners(hosts)}",
            "listener.security.protocol.map=ADMIN:SASL_PLAINTEXT,CONTROLLER:SASL_PLAINTEXT,IPV4:PLAINTEXT,DUAL:PLAINTEXT",
            "sasl.enabled.mechanisms=PLAIN",
            *(f"listener.name.{name.lower()}.plain.sasl.jaas.config={login}" for name in ["ADMIN", *more_listeners]),
            "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer",
            "super.users=User:admin",
        ]

    def prepare(self, broker):
        broker.wait_until_listening(self.ports["ADMIN"])
        self.admin = wire.Client(self.ports["ADMIN"], TIMEOUT_S)
        self.admin.request("SaslHandshake", 1, {"Mechanism": "PLAIN"})
        self.admin.request("SaslAuthenticate", 2, {"AuthBytes": f"\0admin\0{PASSWORD}".encode()})
        self.admin.create(TOPIC, 1)
        wait_until("the topic's leader", lambda: self.fetch(self.admin) == wire.NONE)
        wait_until("a producer id", lambda: self.init_producer(self.admin) == wire.NONE)

    @staticmethod
    def fetch(client):
        return client.fetch(TOPIC, [(0, 0)], wait_ms=0)[0]["ErrorCode"]

    @staticmethod
    def init_producer(client):
        """Needs Write on any topic, which brokers decide with other code than the access to one topic."""
        return client.request("InitProducerId", 1, {"TransactionalId": None, "TransactionTimeoutMs": 1})["ErrorCode"]

    @staticmethod
    def filter(host=None):
        names = dict.fromkeys(["ResourceNameFilter", "PrincipalFilter"]) | {"HostFilter": host}
        return names | dict.fromkeys(["ResourceTypeFilter", "PatternTypeFilter", "Operation", "PermissionType"], ANY)

    def stored_hosts(self, host=None):
        response = self.admin.request("DescribeAcls", 2, self.filter(host))
        if response["ErrorCode"]:
            return f"error {response['ErrorCode']}"
        return sorted(acl["Host"] for resource in response["Resources"] for acl in resource["Acls"])

    def replace_acls(self, acls):
        """Replaces all ACLs, and waits until the broker applies the new ones. Returns the first error code, or 0."""
        self.admin.request("DeleteAcls", 2, {"Filters": [self.filter()]})
        wait_until("the deletion of all ACLs", lambda: self.stored_hosts() == [], interval_s=0.01)
        common = {"ResourceType": TOPIC_RESOURCE, "ResourceName": TOPIC, "ResourcePatternType": LITERAL}
        common |= {"Principal": "User:ANONYMOUS", "Operation": ALL_OPERATIONS}
        creations = [common | {"Host": host, "PermissionType": PERMISSIONS[permission]} for permission, host in acls]
        codes = [it["ErrorCode"] for it in self.admin.request("CreateAcls", 2, {"Creations": creations})["Results"]]
        wait_until("the new ACLs", lambda: len(self.stored_hosts()) == codes.count(wire.NONE), interval_s=0.01)
        return next(filter(None, codes), wire.NONE)

    def connect(self, caller):
        port = self.ports["DUAL" if caller.is_dual_stack else "IPV4"]
        return contextlib.closing(wire.Client(port, TIMEOUT_S, host=destination(caller), source=caller.source))

    def protocol_access(self, request, denial):
        def ask(caller):
            with self.connect(caller) as client:
                return request(client)

        return allowed_callers(ask, wire.NONE, denial)

    def access(self):
        """Returns the clients that each kind of request admits."""
        return {
            "Fetch": self.protocol_access(self.fetch, TOPIC_AUTHORIZATION_FAILED),
            "InitProducerId": self.protocol_access(self.init_producer, CLUSTER_AUTHORIZATION_FAILED),
        }

    def answers(self):
        """Returns the answer to each kind of request, for each subject. A subject is a list of ACLs, or a filter."""
        answers = {}
        for subject, acls in ACL_SUBJECTS.items():
            code = self.replace_acls(acls)
            answers[subject] = {"CreateAcls": f"error {code}" if code else "accepted"}
            if not code:
                is_unchanged = self.stored_hosts() == sorted(host for _, host in acls)
                answers[subject]["DescribeAcls"] = "unchanged" if is_unchanged else repr(self.stored_hosts())
                answers[subject] |= self.access()
        self.replace_acls([("Allow", FILTERS[0])])
        return answers | {it: {"DescribeAcls": str(self.stored_hosts(host))} for it, host in FILTER_SUBJECTS.items()}


class Kafka(Server):
    def broker(self, work):
        settings = self.settings("CONTROLLER")
        settings += ["inter.broker.listener.name=ADMIN", "log.cleaner.dedupe.buffer.size=2097152"]
        settings += ["sasl.mechanism.inter.broker.protocol=PLAIN", "sasl.mechanism.controller.protocol=PLAIN"]
        command = kafka_command(work / "kafka", self.ports["ADMIN"], settings, controller_port=self.ports["CONTROLLER"])
        return Broker(command, work / "kafka.log")


class Corelog(Server):
    def __init__(self, binary):
        super().__init__()
        self.binary = binary

    def broker(self, work):
        (work / "corelog.properties").write_text("\n".join(self.settings()) + "\n")
        command = [self.binary, "--data-dir", work / "corelog", "--memory=256MiB", "--journal=64MiB"]
        command += ["--shards=1", "--insecure", "--audit-log=off", "--console=on", f"--http=[::]:{self.ports['http']}"]
        command += [f"--schema-registry=[::]:{self.ports['registry']}", "--config", work / "corelog.properties"]
        return Broker(command, work / "corelog.log")

    def prepare(self, broker):
        super().prepare(broker)
        self.replace_acls([("Allow", "*")])
        schema = json.dumps({"schema": '"string"'})
        register = lambda: self.status(CALLERS["127.0.0.1"], "registry", f"/subjects/{TOPIC}-value/versions", schema)
        wait_until("the registration of a schema", lambda: register() == 200, 30, ignoring=OSError)

    def status(self, caller, port, path, body=None):
        connection = http.client.HTTPConnection(destination(caller), self.ports[port], TIMEOUT_S)
        with contextlib.closing(connection):
            connection.sock = wire.connect(self.ports[port], TIMEOUT_S, host=destination(caller), source=caller.source)
            connection.request("POST" if body else "GET", path, body, {"Content-Type": "application/json"})
            return connection.getresponse().status

    def access(self):
        http_access = lambda port, path: allowed_callers(lambda caller: self.status(caller, port, path), 200, 403)
        return super().access() | {
            "HTTP API": http_access("http", f"/api/v1/topics/{TOPIC}/records"),
            "registry": http_access("http", f"/registry/subjects/{TOPIC}-value/versions"),
            "registry port": http_access("registry", f"/subjects/{TOPIC}-value/versions"),
        }


def destination(caller):
    if caller.source.startswith("fe80"):
        return caller.source
    return "::1" if ":" in caller.source else "127.0.0.1"


def allowed_callers(ask, success, denial):
    """Returns the names of the clients for which `ask` gives `success`, as text."""
    results = {name: ask(caller) for name, caller in CALLERS.items()}
    if unexpected := {name: result for name, result in results.items() if result not in (success, denial)}:
        raise Failure(f"found the results {unexpected}, expected {success} or {denial}")
    allowed = [name for name, result in results.items() if result == success]
    groups = {
        "none": [],
        "all": list(CALLERS),
        "all IPv4": [name for name in CALLERS if ":" not in name],
        "all IPv6": [name for name in CALLERS if ":" in name],
    }
    return next((group for group, names in groups.items() if names == allowed), " ".join(allowed))


def ask(server, work):
    with server.broker(work) as broker:
        server.prepare(broker)
        return server.answers()


@pytest.fixture(scope="module")
def answers(corelog, tmp_path_factory):
    """Kafka's answers and Corelog's."""
    tools.debian("ip:iproute2")
    tools.kafka_jars()
    work = tmp_path_factory.mktemp("acl-ranges")
    with isolated():
        add_addresses()
        return ask(Kafka(), work), ask(Corelog(corelog), work)


@pytest.mark.parametrize("subject", [*ACL_SUBJECTS, *FILTER_SUBJECTS])
def test_same_answers_as_kafka(answers, subject):
    of_kafka, of_corelog = (it[subject] for it in answers)
    print(f"Kafka's answers: {of_kafka}")
    expected = of_kafka | INTENDED_DIFFERENCES.get(subject, {})
    for kind, answer in of_corelog.items():
        # The HTTP requests must admit the same clients as Fetch. An ACL that Kafka refuses has no such answer.
        assert expected.get(kind, expected.get("Fetch")) in (answer, None), kind
