"""Writes apt's package index, keyed by package, with two independent clients and every codec, and reads it with both.

Each key's lines must be complete and in order. After SIGKILL and a restart, on other cores for half of the seeds, every
record must have the same offset. --count is the number of lines.
"""

import collections
import itertools
import random
import re
import shutil
import subprocess

import pytest
from interop import lab

node = lab.node
tools = lab.kafka_tools

CLIENTS = ["kcat", "java"]
CODECS = ["none", "gzip", "snappy", "lz4", "zstd"]
PARTITIONS = 12
each_topic = pytest.mark.parametrize(("writer", "codec"), list(itertools.product(CLIENTS, CODECS)))
each_reader = pytest.mark.parametrize("reader", CLIENTS, ids=lambda it: f"read_by_{it}")


def package_index():
    """Yields apt's lines without CR and invalid UTF-8, which Java's console producer would alter."""
    if shutil.which("apt-cache"):
        with subprocess.Popen(["apt-cache", "dumpavail"], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as apt:
            for line in apt.stdout:
                yield line.decode(errors="ignore").replace("\r", "").removesuffix("\n")


def synthetic_index():
    """Imitates apt's stanzas: several versions of each package, folded descriptions and non-ASCII text."""
    for number in itertools.count():
        package = f"made-package-{number // 3}"
        yield from [f"Package: {package}", f"Version: {number}-1", f"Depends: made-package-{number % 997}"]
        yield from ["Maintainer: Réné 山 <r@example.org>", f"Description: package {package}\tand a tab"]
        for line in range(number % 11):
            yield "".join(f" word{(number * line + it) % 4099}" for it in range(3 + (number * 7 + line) % 13))
        yield from [" .", ""]


def keyed(index):
    """Yields (package, line). The empty line after a stanza becomes a record with an empty value."""
    package = None
    for line in index:
        if line.startswith("Package: "):
            package = line.split()[1]
        if package:
            yield package, line


class Topics:
    """Writes each topic on its first use, and compares each reading with the corpus and with the first reading."""

    def __init__(self, tools, corpus):
        self.tools = tools
        self.text = "".join(f"{key}\t{value}\n" for key, value in corpus)
        self.values = collections.defaultdict(list)
        for key, value in corpus:
            self.values[key].append(value)
        self.written = set()
        self.first_readings = {}

    def write(self, writer, codec):
        topic = f"real-{writer}-{codec}"
        if topic not in self.written:
            self.tools.create(topic, PARTITIONS)
            if writer == "kcat":
                self.tools.kcat(f"-P -t {topic} -z {codec} -K", "\t", input=self.text)
            else:
                words = f"--topic {topic} --compression-codec {codec} --reader-property parse.key=true"
                self.tools.produce(words, self.text)
            self.written.add(topic)
        return topic

    def read(self, reader, topic):
        """Returns the partition, offset, key and value of each record."""
        if reader == "kcat":
            # %S is the length of the value, or -1 for null. The corpus has no null.
            printed = self.tools.read(topic, "-f", r"%p\t%o\t%S\t%k\t%s\n")
            assert not re.search(r"(?m)^\d+\t\d+\t-1\t", printed), "a value is null"
            pattern = r"(\d+)\t(\d+)\t\d+\t(.*?)\t(.*)\n"
        else:
            ends = {partition: end for partition, end in self.tools.offsets(topic).items() if end}
            printed = "".join(self.tools.consume(topic, *it, "partition", "offset", "key") for it in ends.items())
            pattern = r"Partition:(\d+)\tOffset:(\d+)\t(.*?)\t(.*)\n"
        records = re.findall(pattern, printed)
        assert len(records) == printed.count("\n")
        return sorted(records, key=lambda it: int(it[0]))

    def verify(self, reader, writer, codec):
        topic = self.write(writer, codec)
        records = self.read(reader, topic)
        digest = hash(tuple(records))
        if self.first_readings.get(topic) == digest:
            return
        ends = collections.Counter()
        homes = {}
        values = collections.defaultdict(list)
        for partition, offset, key, value in records:
            assert int(offset) == ends[partition], f"partition {partition} has a gap"
            assert homes.setdefault(key, partition) == partition, f"{key} is in two partitions"
            ends[partition] += 1
            values[key].append(value)
        for key in sorted(values.keys() | self.values.keys()):
            assert values.get(key) == self.values.get(key), f"the values of {key} differ from the corpus"
        assert self.first_readings.setdefault(topic, digest) == digest, "the records differ from the first reading"


@pytest.fixture(scope="module")
def topics(tools, count):
    first_lines = lambda index: list(itertools.islice(keyed(index), count or 200_000))
    if not (corpus := first_lines(package_index())):
        print("apt's package index is empty; using a synthetic corpus")
        corpus = first_lines(synthetic_index())
    return Topics(tools, corpus)


@pytest.fixture(scope="module")
def restarted(node, topics, seed):
    for writer, codec in itertools.product(CLIENTS, CODECS):
        if topics.write(writer, codec) not in topics.first_readings:
            topics.verify("kcat", writer, codec)
    node.crash_and_restart(random.Random(seed).choice(lab.CORES))


@each_topic
def test_write(topics, tools, writer, codec):
    assert sum(tools.offsets(topics.write(writer, codec)).values()) == topics.text.count("\n")


@each_reader
@each_topic
def test_read(topics, reader, writer, codec):
    topics.verify(reader, writer, codec)


@each_reader
@each_topic
def test_read_after_kill(topics, restarted, reader, writer, codec):
    topics.verify(reader, writer, codec)
