"""Updates a compacted topic, and repeatedly compares its whole content with the expected table."""

import functools
import random
import time
from collections.abc import Iterable, Iterator

from .common import LOAD, SEED, counters, is_stopping, new_consumer, poll, run, spawn
from .sequences import Sequence

# The offset, the key and the value.
Record = tuple[int, bytes | None, bytes | None]
KEYS = 5000


class Table(Sequence):
    def __init__(self) -> None:
        super().__init__("table", 1, 300, "zstd")
        self.rng = random.Random(SEED)
        # The offset of the latest record of each key that is not deleted.
        self.expected: dict[bytes | None, int] = {}

    def send(self, number: int) -> None:
        # Most keys are rare, so their records must survive many compactions.
        key = b"%d" % KEYS ** self.rng.random()
        if self.rng.random() < 0.05:
            self.expected.pop(key, None)
            value = None
        else:
            self.expected[key] = number
            value = self.value(number)
        self.producers[0].produce(self.topic, value, key, 0, functools.partial(self.on_delivery, number))

    def scan(self) -> Iterator[Record]:
        with new_consumer(self.topic, {0: 0}) as consumer:
            while True:
                for it in poll(consumer):
                    yield it.offset() or 0, it.key(), it.value()
                    if it.offset() == self.sent - 1:
                        return

    def verify_scan(self, records: Iterable[Record]) -> int:
        """Verifies all records of the topic. Returns their number."""
        found = {}
        previous = -1
        count = 0
        for offset, key, value in records:
            assert offset > previous, f"the table has offset {offset} after {previous}"
            assert value in (None, self.value(offset)), f"the table has the wrong value at offset {offset}"
            found[key] = None if value is None else offset
            previous = offset
            count += 1
        for key in found.keys() | self.expected.keys():
            expected = self.expected.get(key)
            assert found.get(key) == expected, f"the table has {key!r} at {found.get(key)}, expected offset {expected}"
        return count


def main() -> None:
    table = Table()
    table.open()
    removed = counters("compaction")
    while not is_stopping():
        for _ in range(15):
            table.send_burst(max(1, round(100 * LOAD)))
            time.sleep(0.5)
        table.producers[0].flush()
        table.latencies_ms.clear()
        removed[0] = table.sent - table.verify_scan(table.scan())


if __name__ == "__main__":
    run(spawn(main))
