"""Runs up to three short-lived members of one group, which consume the checked topic and commit offsets.

This is a separate process because librdkafka 2.16 can deadlock when a member leaves, which blocks all threads. Events
go to standard output, one per line. The members leave when standard input closes.

    group.py PORT GROUP PROTOCOL SEED SCALE TOPIC FIRST_REQUEST_ID
"""

import itertools
import random
import sys
import threading
import time

from confluent_kafka import OFFSET_INVALID, KafkaException, TopicPartition

from clients import CHECKED, by_partition, config_of, log_read, reader_of

MEMBERS = 3


class Lines:
    """Forwards events to the parent process's log."""

    def __init__(self, first_request_id):
        self.request_ids = itertools.count(first_request_id)

    def say(self, *words):
        print(*words, flush=True)


class Member:
    def __init__(self, config, log, topic, group, protocol, until):
        self.log, self.topic, self.group, self.until, self.places = log, topic, group, until, {}
        more = {"group.id": group, "auto.offset.reset": "earliest", "group.protocol": protocol}
        if protocol == "classic":
            more |= {"partition.assignment.strategy": "cooperative-sticky", "heartbeat.interval.ms": 500}
            # One thread drives all members. A commit queued after a JoinGroup blocks that thread, so the other members
            # cannot rejoin. After this timeout, the broker completes the rebalance without them.
            more |= {"max.poll.interval.ms": 15000, "session.timeout.ms": 10000}
        self.consumer = reader_of(config, **more)
        self.consumer.subscribe([CHECKED], on_assign=self.assigned, on_revoke=self.revoked, on_lost=self.revoked)

    def assigned(self, consumer, partitions):
        """Fetches the group's committed offsets explicitly and starts the member there."""
        request_ids = [next(self.log.request_ids) for _ in partitions]
        for request_id, part in zip(request_ids, partitions):
            self.log.say("asks-offset", request_id, self.group, self.topic, part.partition)
        try:
            found = consumer.committed(partitions, timeout=20)
        except KafkaException:
            self.until = 0
            return consumer.incremental_assign(partitions)
        for request_id, part in zip(request_ids, found):
            offset = -1 if part.offset == OFFSET_INVALID else part.offset
            self.log.say("offset", request_id, self.group, self.topic, part.partition, offset)
            self.places[part.partition] = part.offset = max(0, offset)
        consumer.incremental_assign(found)

    def revoked(self, consumer, partitions):
        for part in partitions:
            self.places.pop(part.partition, None)
        consumer.incremental_unassign(partitions)

    def poll(self):
        """Consumes a few records and commits. Returns False if the member must be replaced."""
        for (_, partition), records in by_partition(self.consumer.consume(300, 0.05)).items():
            if partition not in self.places:
                continue
            self.places[partition] = log_read(self.log, self.topic, partition, self.places[partition], records)
            offset = TopicPartition(CHECKED, partition, self.places[partition])
            self.log.say("commit", self.group, self.topic, partition, offset.offset)
            try:
                response = self.consumer.commit(offsets=[offset], asynchronous=False)
            except KafkaException:
                # The commit's outcome is unknown. Another member resumes from the group's committed offset.
                return False
            if response[0].error is not None:
                return False
            self.log.say("committed", self.group, self.topic, partition, offset.offset)
        return True


def main():
    port, group, protocol, seed, scale, topic, first_request_id = sys.argv[1:]
    log, rng, stop = Lines(int(first_request_id)), random.Random(f"{seed}{protocol}"), threading.Event()
    threading.Thread(target=lambda: (sys.stdin.read(), stop.set()), daemon=True).start()
    members = []
    while not stop.is_set():
        if len(members) < MEMBERS and rng.random() < 0.3:
            until = time.monotonic() + rng.uniform(5, 40) * float(scale)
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
