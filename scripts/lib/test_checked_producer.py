"""The verdict reports each planted problem, and nothing else."""

import pytest
from brokers import Broker, Failure, free_port
from checked_producer import CheckedProducer, Reading

pytestmark = pytest.mark.ci

# The numbers of the records of one partition, in the order of their offsets.
CLEAN = [0, 1, 2, 3]


class Unconnected(CheckedProducer):
    def open(self):
        pass

    def send(self, number):
        pass


def reading_of(producer, numbers):
    reading = Reading(producer)
    for offset, number in enumerate(numbers):
        if number is not None:
            reading.add(0, offset, number if isinstance(number, bytes) else producer.value(number))
    return reading


@pytest.mark.parametrize(
    ("acknowledged", "consumed", "stored", "kinds"),
    [
        pytest.param(CLEAN, CLEAN, CLEAN, set(), id="clean"),
        pytest.param([0, 1, 2], [], [0, 1, 2], {"failed"}, id="unanswered-and-absent"),
        pytest.param([0, 1, 2], [], CLEAN, {"failed"}, id="unanswered-and-stored"),
        pytest.param(CLEAN, [], [0, 1, 2], {"lost"}, id="acknowledged-and-lost"),
        pytest.param([0, 1, 2], CLEAN, [0, 1, 2], {"failed", "lost"}, id="consumed-and-lost"),
        pytest.param(CLEAN, [], [*CLEAN, 3], {"repeated"}, id="repeated"),
        pytest.param([0, 2, 1, 3], [], [0, 2, 1, 3], {"reordered"}, id="reordered"),
        pytest.param(CLEAN, [], [0, 1, 2, None, 3], {"misplaced"}, id="acknowledged-elsewhere"),
        pytest.param(CLEAN, [0, 1, 2, None, 3], CLEAN, {"misplaced"}, id="consumed-elsewhere"),
        pytest.param(CLEAN, [0, None, 2], CLEAN, {"skipped"}, id="skipped"),
        pytest.param(CLEAN, [], [*CLEAN, 4], {"corrupt"}, id="never-sent"),
        pytest.param(CLEAN, [], [*CLEAN, b"3 changed"], {"corrupt"}, id="changed"),
    ],
)
def test_verdict(acknowledged, consumed, stored, kinds):
    producer = Unconnected({}, "topic", partitions=1)
    producer.write(len(CLEAN))
    for offset, number in enumerate(acknowledged):
        producer.on_answer(number, None, offset)
    producer.readings.append(reading_of(producer, consumed))
    assert set(producer.compare(reading_of(producer, stored))) == kinds


@pytest.mark.parametrize(
    ("offsets", "is_in_group", "kinds"),
    [([0, 1], False, set()), ([0, 2], True, {"skipped"}), ([0, 1, 1], False, {"repeated"}), ([0, 1, 1], True, set())],
    ids=["clean", "gap", "delivered-again", "delivered-again-in-a-group"],
)
def test_gapless(offsets, is_in_group, kinds):
    producer = Unconnected({}, "topic", partitions=1, gapless=True)
    producer.write(len(CLEAN))
    reading = Reading(producer, is_in_group)
    for offset in offsets:
        reading.add(0, offset, producer.value(offset))
    assert set(reading.problems) == kinds


def test_notices_a_foreign_record_on_a_real_broker(corelog, tmp_path, cleanup):
    address = f"127.0.0.1:{free_port()}"
    command = [corelog, "--dev", "--data-dir", tmp_path / "data", "--listen", address, "--http=off"]
    cleanup.enter_context(Broker(command, tmp_path / "broker.log")).wait_until_started()
    producer = cleanup.enter_context(CheckedProducer({"bootstrap.servers": address}, "topic", partitions=1)).start()
    followed = [producer.follow(), producer.follow({"group.id": "group"})]
    producer.verify()
    assert [it.count for it in followed] == [producer.sent] * 2

    producer.producers[0].produce("topic", b"foreign")
    producer.readings.clear()
    with pytest.raises(Failure, match="1 corrupt"):
        producer.verify()
