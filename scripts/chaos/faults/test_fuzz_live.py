"""Sends requests of all APIs and versions, with boundary values, to a broker with topics, groups and transactions.

The nightly run has one seed for 20 s. The long cases have three seeds for two minutes each.
"""

import random
import struct
import time

import pytest
import schema
from chaos.faults.case import LONG, fault_case
from chaos.faults.others import id_of, served
from wire import APIS, Client, batch, record

CONNECTIONS = 6
SETTINGS = (
    "share.coordinator.state.topic.num.partitions=2",
    "offsets.topic.num.partitions=4",
    "transaction.state.log.num.partitions=4",
    "allow.everyone.if.no.acl.found=true",
)
# Favor Produce, Fetch, groups, transactions and share groups. DeleteTopics and UpdateFeatures are rare, because they
# remove the state that other requests exercise.
OFTEN = {0, 1, 8, 9, 11, 12, 14, 22, 24, 25, 26, 28, 68, 69, 76, 78, 79, 83, 84, 85, 86, 87, 90, 91, 92}
SELDOM = {20: 0.3, 57: 0.15}

CONFIGS = """retention.ms segment.bytes segment.ms max.message.bytes cleanup.policy compression.type
message.timestamp.type group.share.record.lock.duration.ms share.auto.offset.reset producer_byte_rate
request_percentage share.version transaction.version compression.zstd.level consumer.session.timeout.ms
producer.id.expiration.ms max.connections""".split()
VALUES = """1 0 -1 100 9223372036854775807 -9223372036854775808 2147483647 compact delete compact,delete zstd gzip true
earliest é 1048588""".split()
PATTERNS = ["t.*", "(a|b)*", "(", ".*", "(?i)[[:alpha:]]{1,1000}", "\\p{L}+", "((((a*)*)*)*)*b"]
SUBSCRIPTIONS = [
    b"",
    struct.pack(">hih", 0, 1, 1) + b"t" + struct.pack(">i", 0),
    struct.pack(">hi", 0, 2**31 - 1),
    struct.pack(">hih", 3, 1, 1) + b"t" + struct.pack(">ii", -1, 0) + bytes(8),
    struct.pack(">hi", 1, -1),
]


class Edges:
    """Generates boundary values for each type, mixed with values that are valid on this broker."""

    def __init__(self, rng, topic_ids):
        self.rng, self.topic_ids = rng, topic_ids

    def tagged(self, field):
        return self.rng.random() < 0.5

    def array(self, path, nullable, make):
        often = self.rng.random()
        if nullable and often < 0.15:
            return None
        count = 0 if often < 0.2 else 1 if often < 0.8 else 2 if often < 0.95 else self.rng.choice([3, 5, 20])
        return [make() for _ in range(count)]

    def leaf(self, path, kind, nullable):
        name = path.rsplit(".", 1)[1].lower()
        if nullable and self.rng.random() < 0.2:
            return None
        if kind in ("string", "bytes"):
            return self.string(path, name) if kind == "string" else self.blob(path)
        if kind == "records":
            return self.records()
        if kind == "uuid":
            return self.rng.choice(self.topic_ids * 2 + [bytes(16), bytes(15) + b"\1", self.rng.randbytes(16)])
        if kind == "float64":
            return self.rng.choice([0.0, 1.0, -1.0, 1e9, float("nan"), float("inf"), 1e-300, 1e308])
        return {} if kind == "struct" else self.integer(name, kind)

    def integer(self, name, kind):
        if kind == "bool":
            return self.rng.random() < 0.5
        bits = int(kind.lstrip("uint"))
        lowest, highest = (0, 2**bits - 1) if kind[0] == "u" else (-(2 ** (bits - 1)), 2 ** (bits - 1) - 1)
        known = self.known(name) if self.rng.random() < 0.7 else None
        edges = [
            0,
            0,
            0,
            1,
            1,
            2,
            3,
            -1,
            -1,
            -2,
            5,
            10,
            100,
            1000,
            30000,
            highest,
            lowest,
            highest - 1,
            highest // 2,
            1 << bits // 2,
        ]
        return max(lowest, min(highest, self.rng.choice(known or edges)))

    def known(self, name):
        for word, values in (
            ("timeout", [0, 1, 10, 100, 500, 6000, 30000]),
            ("maxwait", [0, 1, 10, 100, 500]),
            ("producerid", [0, 1, 2, 1000, 1001]),
            ("epoch", [0, 1, 2, 3, -1, 5]),
            ("factor", [1, -1]),
            ("numpartitions", [1, 2, 3, -1, 0, -5]),
            ("partition", [0, 1, 2, 3]),
            ("count", [1, 2, 4, 10]),
            ("keytype", [0, 1, 2, 3, 4]),
            ("resourcetype", [0, 1, 2, 3, 4, 5, 6, 7, 16, 32]),
        ):
            if word in name:
                return values
        return None

    def string(self, path, name):
        pick, number = self.rng.choice, self.rng.randrange(50)
        if "topic" in name or (name == "name" and "topic" in path.lower()):
            return pick(
                [
                    "t",
                    "t",
                    "u",
                    "__consumer_offsets",
                    "__transaction_state",
                    "__share_group_state",
                    "nope",
                    f"new{number % 20}",
                    "",
                ]
            )
        for word, values in (
            ("transactionalid", ["x", "x", "y", f"z{number}", ""]),
            ("group", ["g", "g", "h", "s", "sg", ""]),
            ("member", ["", "m1", "m2", f"{self.rng.getrandbits(64):x}"]),
            ("assignor", ["range", "uniform", "simple", "x"]),
            ("protocol", ["consumer", "connect", "range", "p"]),
            ("key", ["g", "x", "g:AAAAAAAAAAAAAAAAAAAAAA:0", "sg:", "::", "a:b:c:d"]),
            ("regex", PATTERNS),
            ("name", CONFIGS),
            ("config", CONFIGS),
            ("value", VALUES),
        ):
            if word in name:
                return pick(values)
        return pick(["", "a", "User:a", "*", "x" * 300, "é", "client-id", "user", "ip", "127.0.0.1", "1"])

    def blob(self, path):
        pick = self.rng.choice
        if "metadata" in path.lower() or "assignment" in path.lower():
            return pick([*SUBSCRIPTIONS, self.rng.randbytes(20)])
        return pick([b"", bytes(4), self.rng.randbytes(10)])

    def records(self):
        pick = self.rng.choice
        made = [record(b"v" * pick([0, 1, 100]), number, b"k") for number in range(self.rng.randrange(1, 4))]
        lies = {}
        if self.rng.random() < 0.3:
            lies = {"count": pick([0, 1, -1, 2**31 - 1, 5]), "last": pick([0, -1, 2**31 - 1, 5])}
        return batch(
            made,
            producer_id=pick([-1, 0, 1, 1000, 1001, 2**63 - 1]),
            epoch=pick([0, 0, 1, -1, 32767]),
            sequence=pick([0, 0, 1, 3, -1, 2**31 - 1, 2**31 - 2]),
            attributes=pick([0, 0, 0x10, 0x10, 0x20, 0x30, 1, 2, 3, 4, 5, 8]),
            timestamp=pick([None, None, 0, -1, 2**63 - 1, -(2**63)]),
            **lies,
        )


@pytest.mark.parametrize(
    ("rng_seed", "seconds"),
    [
        pytest.param(1, 20, id="short", marks=pytest.mark.nightly),
        *[pytest.param(it, 120, id=str(it), marks=LONG) for it in (1, 2, 3)],
    ],
)
@fault_case
def test_fuzz_live(c, rng_seed, seconds):
    broker = c.start(settings=SETTINGS)
    rng = random.Random(rng_seed)
    edges = Edges(rng, remake(broker))
    versions = served(c.client(broker))
    apis = [api for api in APIS.values() if api.key in versions]
    weights = [3 if api.key in OFTEN else SELDOM.get(api.key, 1) for api in apis]
    clients = [Client(broker.port) for _ in range(CONNECTIONS)]
    asked = responded = 0
    last, until, remade = [], time.monotonic() + seconds, time.monotonic()
    while time.monotonic() < until:
        api = rng.choices(apis, weights)[0]
        version = rng.randint(*versions[api.key])
        at = rng.randrange(CONNECTIONS)
        clients[at].socket.settimeout(rng.choice((0.05, 0.3)))
        last = [*last[-2:], f"{api.name} v{version}"]
        try:
            clients[at].send(api.name, version, schema.compose(api, version, edges))
            asked += 1
            clients[at].receive()
            responded += 1
        except (OSError, EOFError):
            time.sleep(0.02)
            assert not broker.ended(), f"a request has crashed the broker; the last three were {last}"
            clients[at].close()
            clients[at] = Client(broker.port)
        if time.monotonic() - remade > 2:
            edges.topic_ids, remade = remake(broker) or edges.topic_ids, time.monotonic()
    print(f"{asked} requests, {responded} responses")
    broker.kill()
    broker = c.again(broker)
    time.sleep(1)


def remake(broker):
    """Recreates deleted topics and returns the topic ids. Earlier requests may make this fail temporarily."""
    client, ids = Client(broker.port, timeout=5), []
    try:
        for topic in ("t", "u"):
            client.try_create(topic, 3)
            ids.append(id_of(client, topic))
    except (OSError, EOFError):
        pass
    finally:
        client.close()
    return [one for one in ids if any(one)]
