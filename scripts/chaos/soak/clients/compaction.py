"""Updates a compacted topic, and repeatedly compares its whole content with the expected table."""

import random
import time

from .common import LOAD, SEED, Sequence, counters, is_stopping, new_consumer, new_producer, poll, require, run, spawn

KEYS = 5000


class Table(Sequence):
    def __init__(self):
        super().__init__("table", 1, 300)
        # The offset of the latest record of each key that is not deleted.
        self.expected = {}

    def update(self, producer, rng):
        # Most keys are rare, so their records must survive many compactions.
        key = b"%d" % KEYS ** rng.random()
        if rng.random() < 0.05:
            self.expected.pop(key, None)
            self.send(producer, 0, None, key)
        else:
            self.expected[key] = self.sent[0]
            self.send(producer, 0, self.encode(0, self.sent[0]), key)

    def scan(self):
        with new_consumer(self.topic, {0: 0}) as consumer:
            while True:
                for it in poll(consumer):
                    yield it.offset(), it.key(), it.value()
                    if it.offset() == self.sent[0] - 1:
                        return

    def compare(self, records):
        """Verifies all (offset, key, value) of the topic. Returns their number."""
        found = {}
        previous = -1
        count = 0
        for offset, key, value in records:
            require(offset > previous, f"the table has offset {offset} after {previous}")
            require(value in (None, self.encode(0, offset)), f"the table has the wrong value at offset {offset}")
            found[key] = None if value is None else offset
            previous = offset
            count += 1
        for key in found.keys() | self.expected.keys():
            expected = self.expected.get(key)
            require(found.get(key) == expected, f"the table has {key} at offset {found.get(key)}, expected {expected}")
        return count


def main():
    table = Table()
    rng = random.Random(SEED)
    producer = new_producer("zstd")
    removed = counters("compaction")
    while not is_stopping():
        for _ in range(15):
            for _ in range(max(1, round(100 * LOAD))):
                table.update(producer, rng)
            time.sleep(0.5)
        producer.flush()
        table.latencies_ms.clear()
        removed[0] = table.sent[0] - table.compare(table.scan())


if __name__ == "__main__":
    run(spawn(main))
