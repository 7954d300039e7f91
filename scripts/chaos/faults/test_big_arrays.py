"""Sends one request per array field of each API, with a huge array. Other clients must not be delayed.

equal     60,000 identical elements
distinct  60,000 different elements, in the latest API version only
"""

import time

import pytest
import schema
from chaos.faults.case import fault_case
from chaos.faults.others import id_of, served
from wire import APIS, Client, batch, record

pytestmark = pytest.mark.nightly

ELEMENTS = 60_000
SLOWEST = 3


class Choose:
    """Generates values that pass basic validation. The array at path `big` is the long one."""

    def __init__(self, topic_id, count, distinct):
        self.topic_id, self.count, self.distinct = topic_id, count, distinct
        self.big, self.seen, self.number = None, [], 0

    def tagged(self, field):
        return False

    def array(self, path, nullable, make):
        self.seen.append(path)
        if path != self.big:
            return [make()]
        if not self.distinct:
            return schema.Repeat(make(), self.count)
        elements = []
        for number in range(self.count):
            self.number = number
            elements.append(make())
        self.number = 0
        return elements

    def leaf(self, path, kind, nullable):
        name = path.rsplit(".", 1)[1].lower()
        if kind == "string":
            return self.string(path, name, nullable)
        if kind == "records":
            return batch([record(b"x")])
        if kind == "uuid":
            return self.number.to_bytes(16, "big") if self.number else self.topic_id
        return {"bytes": b"", "struct": {}, "float64": 1.0}.get(
            kind, self.integer(name) if kind.startswith(("int", "uint", "bool")) else b""
        )

    def integer(self, name):
        if name in ("maxwaitms", "sessionepoch", "isolationlevel", "acks", "keytype"):
            return 0
        if name in ("minbytes", "numpartitions"):
            return 1
        if name in ("maxbytes", "partitionmaxbytes"):
            return 1 << 20
        if "timeout" in name:
            return 10_000
        if name == "resourcetype":
            return 2
        if name in ("partition", "partitionindex", "index", "partitionindexes", "partitions", "partitionid"):
            return self.number
        if name.endswith("epoch") or name.startswith("generationid") or name in ("replicaid", "replicationfactor"):
            return -1
        return 0

    def string(self, path, name, nullable):
        suffix = str(self.number) if self.number else ""
        if "topic" in name or (name == "name" and "topic" in path.lower()):
            return "t" + suffix
        if "group" in name or name == "key" or "coordinatorkeys" in name:
            return "g" + suffix
        if "member" in name or "instance" in name:
            return None if nullable else suffix
        return "x" + suffix


@pytest.mark.parametrize("distinct", [False, True], ids=["equal", "distinct"])
@fault_case
def test_big_arrays(c, distinct):
    broker = c.start()
    client = c.client(broker)
    client.create("t", 8)
    choose = Choose(id_of(client, "t"), ELEMENTS, distinct)
    waits = []
    with c.others(broker, topics=True) as others:
        for api, version, path in every_array(served(client), choose, distinct):
            choose.big = path
            body = schema.Writer(api, version, api.request).struct("", schema.compose(api, version, choose))
            others.reset()
            how = once(broker, api, version, body)
            time.sleep(0.05)
            worst = others.worst()
            # Wait for any core that is still processing the request.
            while others.waiting() > 0.3 and worst < 30:
                time.sleep(0.1)
                worst = max(worst, others.worst())
            waits.append((worst, f"{api.name} v{version} {path.partition('.')[2]} {len(body) / 1e6:.1f} MB, {how}"))
            assert not broker.ended(), f"a request has crashed the broker: {waits[-1][1]}"
        waits.sort(reverse=True)
        slow = [what for worst, what in waits if worst > 1]
        print(f"{len(waits)} arrays of {ELEMENTS}")
        print(
            "other clients' max latency "
            + ", ".join(f"{worst * 1e3:.0f} ms ({what})" for worst, what in waits[:SLOWEST])
        )
        c.check_time(not slow, "small requests of other clients take at most 1 s")
        others.served()


def every_array(served_versions, choose, last_only):
    for api in APIS.values():
        for version in sorted(set(served_versions.get(api.key, ())))[-1 if last_only else 0 :]:
            choose.big, choose.seen = None, []
            schema.compose(api, version, choose)
            yield from [(api, version, path) for path in dict.fromkeys(choose.seen)]


def once(broker, api, version, body):
    client = Client(broker.port, timeout=10)
    began = time.monotonic()
    try:
        client.send(api.name, version, body)
        client.receive()
        return f"response in {time.monotonic() - began:.2f} s"
    except (EOFError, ConnectionError):
        return "closed"
    except TimeoutError:
        return "no response"
    finally:
        client.close()
