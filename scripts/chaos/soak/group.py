"""The members of one group, up to three, each for a while; they share the judged topic out and commit how far they are.

A process of its own: librdkafka 2.16 may wait for itself for ever when a member leaves, which holds up all threads of its
process. What is to be logged goes to standard output, a line an event; the members leave when standard input ends.

  group.py PORT GROUP PROTOCOL SEED SCALE TOPIC FIRST_QUESTION"""

import itertools
import random
import sys
import threading
import time

from confluent_kafka import OFFSET_INVALID, KafkaException, TopicPartition

from clients import JUDGED, by_partition, config_of, log_read, reader_of

MEMBERS = 3


class Lines:
    """The log of whoever has started this."""

    def __init__(self, first_question):
        self.questions = itertools.count(first_question)

    def say(self, *words):
        print(*words, flush=True)


class Member:
    def __init__(self, config, log, topic, group, protocol, until):
        self.log, self.topic, self.group, self.until, self.places = log, topic, group, until, {}
        more = {"group.id": group, "auto.offset.reset": "earliest", "group.protocol": protocol}
        if protocol == "classic":
            more |= {"partition.assignment.strategy": "cooperative-sticky", "heartbeat.interval.ms": 500}
            # One thread drives them all: a commit behind a member's JoinGroup waits for the others, which only it would let
            # join. The broker goes on without them after this.
            more |= {"max.poll.interval.ms": 15000, "session.timeout.ms": 10000}
        self.consumer = reader_of(config, **more)
        self.consumer.subscribe([JUDGED], on_assign=self.assigned, on_revoke=self.revoked, on_lost=self.revoked)

    def assigned(self, consumer, partitions):
        """A member begins where the group's offset is, which it asks for itself."""
        questions = [next(self.log.questions) for _ in partitions]
        for question, part in zip(questions, partitions):
            self.log.say("asks-offset", question, self.group, self.topic, part.partition)
        try:
            found = consumer.committed(partitions, timeout=20)
        except KafkaException:
            self.until = 0
            return consumer.incremental_assign(partitions)
        for question, part in zip(questions, found):
            offset = -1 if part.offset == OFFSET_INVALID else part.offset
            self.log.say("offset", question, self.group, self.topic, part.partition, offset)
            self.places[part.partition] = part.offset = max(0, offset)
        consumer.incremental_assign(found)

    def revoked(self, consumer, partitions):
        for part in partitions:
            self.places.pop(part.partition, None)
        consumer.incremental_unassign(partitions)

    def poll(self):
        """Reads a little and commits it; false if the member is of no more use."""
        for (_, partition), records in by_partition(self.consumer.consume(300, 0.05)).items():
            if partition not in self.places:
                continue
            self.places[partition] = log_read(self.log, self.topic, partition, self.places[partition], records)
            offset = TopicPartition(JUDGED, partition, self.places[partition])
            self.log.say("commit", self.group, self.topic, partition, offset.offset)
            try:
                answer = self.consumer.commit(offsets=[offset], asynchronous=False)
            except KafkaException:
                # Whether it was committed nobody knows: another member goes on from what the group says.
                return False
            if answer[0].error is not None:
                return False
            self.log.say("committed", self.group, self.topic, partition, offset.offset)
        return True


def main():
    port, group, protocol, seed, scale, topic, first_question = sys.argv[1:]
    log, chance, stop = Lines(int(first_question)), random.Random(f"{seed}{protocol}"), threading.Event()
    threading.Thread(target=lambda: (sys.stdin.read(), stop.set()), daemon=True).start()
    members = []
    while not stop.is_set():
        if len(members) < MEMBERS and chance.random() < 0.3:
            until = time.monotonic() + chance.uniform(5, 40) * float(scale)
            members.append(Member(config_of(port), log, int(topic), group, protocol, until))
        for member in list(members):
            if not member.poll() or time.monotonic() > member.until:
                member.consumer.close()
                members.remove(member)
        stop.wait(0.05 if members else 0.5)
    for member in members:
        member.consumer.close()


if __name__ == "__main__":
    main()
