"""Measures coordinator load time after a restart, with millions of commits in one group."""

import struct
import time

import pytest
from brokers import size_mib
from chaos.faults.case import LONG, fault_case
from chaos.faults.others import commits, committed
from wire import NONE, batch, record

LIMIT_SECONDS = 0.5


@pytest.mark.parametrize(
    "total", [pytest.param(4_000_000, id="4M", marks=pytest.mark.nightly), pytest.param(8_000_000, id="8M", marks=LONG)]
)
@fault_case
def test_offsets_load(c, total):
    broker = c.start(memory=512, journal=128)
    client = c.client(broker)
    client.create("t", 1000)
    client.find_coordinator("g")
    codes = set()
    for number in range(1, total // 1000 + 1):
        client.send("OffsetCommit", 2, commits("g", number))
        # The error code follows the correlation id, topic count, name, partition count and index.
        codes.add(struct.unpack(">h", client.receive()[19:21])[0])
    assert codes == {NONE}, f"the commits are accepted: codes {codes}"
    print(f"{size_mib(broker.data):.0f} MiB on disk")
    broker.kill()
    broker = c.again(broker)
    began = time.monotonic()
    client, waited = c.client(broker), None
    other, worst = c.client(broker), 0.0
    while waited is None and time.monotonic() - began < 60:
        offset, code = committed(client, "g", "t", 999)
        if code == NONE:
            waited = time.monotonic() - began
        asked = time.monotonic()
        other.produce("t", [(0, batch([record(b"x")]))])
        worst = max(worst, time.monotonic() - asked)
        time.sleep(0.005)
    print(f"{total} commits: {f'{waited:.2f}' if waited else 'over 60'} s")
    c.check_time(waited is not None and waited <= LIMIT_SECONDS, "the coordinator is available within 0.5 s of startup")
    print(f"produce meanwhile at worst {worst * 1e3:.0f} ms")
    c.check_time(worst <= 1, "small requests of other clients take at most 1 s")
    assert offset == total // 1000, f"the last commit is read: offset {offset}"
