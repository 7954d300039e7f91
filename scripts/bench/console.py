"""Measures the web console. Run it through console.sh."""

import argparse
import collections
import contextlib
import http.client
import json
import os
import random
import re
import socket
import statistics
import subprocess
import sys
import tempfile
import threading
import time
import urllib.parse
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import wire
from web_lab import AUTHORIZER, PORT, TIMEOUT_S, WebBroker, chromium, new_context, wait_until

MAX_FIRST_SCREEN_MS, MAX_P99_RATIO, MAX_IDLE_BYTES, MAX_IDLE_CPU = 1000, 1.2, 10e6, 0.001
# The partitions in which each group has offsets. Only group-0 has them in all partitions of the wide topic.
GROUP_PARTITIONS = 10
WORKLOADS = {
    "large": "--record-bytes 1024 --batch-bytes 65536 --connections 3 --in-flight 27",
    "mid": "--record-bytes 100 --batch-bytes 16384 --connections 3 --in-flight 7",
}
# The routes, each with texts that only its data can contain.
SCALE_PAGES = {
    "/": ["partitions", "group-"],
    "/nodes": ["Node 1"],
    "/nodes/1": ["Directories"],
    "/topics": ["topic-0"],
    "/topics/topic-0": ["End offset", "retention.ms"],
    "/topics/wide": ["End offset", "retention.ms"],
    "/topics/topic-0/records": ["key-19"],
    "/topics/wide/records": ["key-19"],
    "/groups": ["group-1"],
    "/groups/group-1": ["Committed", "Coordinator"],
    "/groups/group-0": ["Committed", "Coordinator"],
    "/clients": ["User:ANONYMOUS"],
    "/acls": ["User:ada"],
    "/users": ["SCRAM-SHA-256"],
    "/explain/topic/wide": ["Checked at"],
}
TAIL_PAGE = "/topics/load/records"
LOAD_PAGES = [
    "/",
    "/nodes",
    "/nodes/1",
    "/topics",
    "/topics/load",
    TAIL_PAGE,
    "/groups",
    "/groups/group-0",
    "/clients",
    "/acls",
]

# Resolves to the time since the start of navigation at which a frame with all texts and no pending part was painted.
FIRST_SCREEN = """texts => { window.firstScreen = new Promise(resolve => {
  const check = () => {
    const main = document.querySelector('main');
    const isDone = main && !main.querySelector('[aria-busy=true]') && texts.every(it => main.textContent.includes(it));
    if (isDone) setTimeout(() => resolve(performance.now())); else requestAnimationFrame(check);
  };
  requestAnimationFrame(check);
  setTimeout(() => resolve(null), 30000);
}) }"""
API_CALLS = """performance.getEntriesByType('resource').filter(it => it.name.includes('/api/v1/'))
  .map(it => [it.name.split('/api/v1')[1], it.duration, it.responseStatus, it.startTime])"""


def pipelined(client, name, version, bodies):
    """Returns the responses to many requests, of which up to 100 are in flight."""
    for first in range(0, len(bodies), 100):
        batch = bodies[first : first + 100]
        client.socket.sendall(b"".join(client.frame(name, version, body) for body in batch))
        yield from (client.response(name, version) for _ in batch)


def populate(broker, topics, groups):
    """Creates `topics`, a dict of partition counts, with records in their first partitions, and lagging `groups`, a
    dict of (topic, partition count)."""
    with contextlib.closing(wire.Client(broker.port, timeout=300)) as client:
        new = [{"Name": name, "NumPartitions": count, "ReplicationFactor": 1} for name, count in topics.items()]
        small, wide = ([it for it in new if (it["NumPartitions"] > 200) == is_wide] for is_wide in (False, True))
        for batch in [small[at : at + 50] for at in range(0, len(small), 50)] + [[it] for it in wide]:
            for topic in client.request("CreateTopics", 7, {"Topics": batch, "timeoutMs": 120_000})["Topics"]:
                assert topic["ErrorCode"] == wire.NONE, topic
        records = wire.batch(
            [wire.record(b'{"order": %d}' % number, number, b"key-%d" % number) for number in range(20)]
        )
        for name in topics:
            wait_until(f"the leader of {name}", lambda: client.produce(name, [(0, records)]) == [wire.NONE])

        def commit(group):
            topic, count = groups[group]
            parts = [
                {"PartitionIndex": index, "CommittedOffset": 0, "CommittedMetadata": None} for index in range(count)
            ]
            return {
                "GroupId": group,
                "GenerationIdOrMemberEpoch": -1,
                "MemberId": "",
                "Topics": [{"Name": topic, "Partitions": parts}],
            }

        def commit_pending():
            responses = pipelined(client, "OffsetCommit", 2, [commit(group) for group in pending])
            failed = [any(part["ErrorCode"] for part in response["Topics"][0]["Partitions"]) for response in responses]
            pending[:] = [group for group, has_failed in zip(pending, failed, strict=True) if has_failed]
            return not pending

        pending = list(groups)
        client.find_coordinator(pending[0], TIMEOUT_S)
        wait_until("the commits of all groups", commit_pending)
    wait_until("the lag of the groups", lambda: broker.api.get("/lag")["items"])


def open_broker(memory, *settings):
    """Returns a broker with an authorizer, so that the ACL page has data."""
    settings = [AUTHORIZER, "super.users=User:ANONYMOUS", *settings]
    return WebBroker("--memory", memory, "--audit-log", "off", *(f"--set={setting}" for setting in settings))


def add_security(broker):
    acl = {"principal": "User:ada", "resource_type": "topic", "name": "topic-0", "operation": "read"}
    broker.api.call("POST", "/acls", {"acls": [acl]})
    broker.api.call("PUT", "/users/ada", {"password": "Ada-Secret-1"})


def first_screen(browser, broker, route, texts, files):
    """Loads a page with an empty cache. Returns the milliseconds until it shows `texts`, and its API calls."""
    with contextlib.closing(new_context(browser, files)) as context:
        page = context.new_page()
        # Chromium spends about a second of CPU time on the controls of a new window.
        time.sleep(1.5)
        page.add_init_script(f"({FIRST_SCREEN})({json.dumps(texts)})")
        page.goto(f"{broker.api.origin}/#{route}", wait_until="commit")
        elapsed, calls = page.evaluate("window.firstScreen"), page.evaluate(API_CALLS)
        assert elapsed, f"{route} does not show {texts}:\n{page.inner_text('body')}\n{calls}"
        assert all(status == 200 for _, _, status, _ in calls), f"a request of {route} failed: {calls}"
        return elapsed, calls


def scale(options):
    topics = {f"topic-{number}": options.partitions for number in range(options.topics)} | {"wide": options.wide}
    count = min(GROUP_PARTITIONS, options.partitions)
    groups = {f"group-{number}": (f"topic-{number % options.topics}", count) for number in range(options.groups)}
    groups["group-0"] = ("wide", options.wide)
    with open_broker(options.memory or "6GiB") as broker:
        began = time.monotonic()
        populate(broker, topics, groups)
        add_security(broker)
        print(f"{sum(topics.values())} partitions in {len(topics)} topics and {len(groups)} groups, created in "
              f"{time.monotonic() - began:.0f} s. Each page is loaded {options.loads} times with an empty cache.")
        print(
            "`files` is the median time until the first API call, "
            "in which the browser loads and runs the console's files."
        )
        print(f"{'page':<28}{'median':>7}{'worst':>7}{'files':>7}  worst time of each API call (ms)")
        worst = 0
        # The connection is the content of the Clients page.
        with chromium() as browser, contextlib.closing(wire.Client(broker.port)) as client:
            client.request("Metadata", 1, {"Topics": []})
            for route, texts in SCALE_PAGES.items():
                loads = [first_screen(browser, broker, route, texts, options.files) for _ in range(options.loads)]
                times, calls = [elapsed for elapsed, _ in loads], collections.defaultdict(int)
                for path, duration, *_ in (call for _, load in loads for call in load):
                    calls[path.split("?")[0]] = max(calls[path.split("?")[0]], duration)
                worst = max(worst, *times)
                files = statistics.median(load[0][3] for _, load in loads)
                print(f"{route:<28}{statistics.median(times):>7.0f}{max(times):>7.0f}{files:>7.0f} ",
                      *(f"{path} {ms:.0f}" for path, ms in calls.items()))
        broker.check_alive()
    print(f"slowest first screen: {worst:.0f} ms (limit {MAX_FIRST_SCREEN_MS})")
    return worst <= MAX_FIRST_SCREEN_MS


def record_consoles(broker, options):
    """Opens ten pages in Chromium. Returns their open streams, and the (path, interval) pairs that each polls."""
    with chromium() as browser:
        requests = {route: [] for route in LOAD_PAGES}
        for route, sent in requests.items():
            page = new_context(browser, options.files).new_page()
            page.on("request", lambda request, sent=sent: sent.append(request))
            page.goto(f"{broker.api.origin}/#{route}")
            if route == TAIL_PAGE:
                page.get_by_role("button", name="Live tail").click()
        page.wait_for_timeout(options.record * 1000)
    streams, consoles = [], []
    for route, sent in requests.items():
        paths = collections.defaultdict(list)
        for request in sent:
            if "/api/v1/" in request.url and request.timing["startTime"]:
                paths[request.url.removeprefix(broker.api.origin)].append(request.timing["startTime"] / 1000)
        held = [path for path in paths if "/stream" in path]
        # A busy browser only lengthens the intervals, so the shortest one counts.
        gaps = {
            path: [b - a for a, b in zip(at, at[1:], strict=False) if b - a > 1]
            for path, at in paths.items()
            if path not in held
        }
        polled = [(path, min(seconds)) for path, seconds in gaps.items() if seconds]
        assert held or polled, f"{route} repeats no request"
        print(
            f"{route}:",
            ", ".join([f"{path} every {interval:.1f} s" for path, interval in polled] + held).replace("/api/v1", ""),
        )
        streams += held
        consoles.append(polled)
    assert any("/records/stream" in path for path in streams), "no page follows a topic"
    return streams, consoles


class Replay(contextlib.AbstractContextManager):
    """Sends the recorded traffic and searches a topic without pause, with one connection and thread for each path."""

    def __init__(self, port, streams, consoles, seed):
        self.port, self.is_over, self.streams = port, threading.Event(), []
        self.requests, self.scanned, self.stream_bytes = [], 0, []
        self.tasks = [(self.search,), *((self.follow, path) for path in streams)]
        # Each console was opened at a random earlier time, and its requests started together.
        ages = random.Random(seed)
        for polled in consoles:
            age = ages.uniform(0, 60)
            self.tasks += [(self.poll, path, interval, -age % interval) for path, interval in polled]

    def __enter__(self):
        self.pool = ThreadPoolExecutor(len(self.tasks))
        self.futures = [self.pool.submit(*task) for task in self.tasks]
        return self

    def __exit__(self, *_):
        self.is_over.set()
        for stream in self.streams:
            stream.shutdown(socket.SHUT_RDWR)
        for future in self.futures:
            future.result()
        self.pool.shutdown()

    def connect(self):
        return contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=TIMEOUT_S))

    def get(self, connection, path):
        connection.request("GET", path)
        response = connection.getresponse()
        body = response.read()
        assert response.status == 200, f"{path}: {response.status} {body.decode()}"
        self.requests.append(path)
        return body

    def poll(self, path, interval, delay):
        with self.connect() as connection:
            due = time.monotonic() + delay
            while not self.is_over.wait(due - time.monotonic()):
                self.get(connection, path)
                due += interval
                # The server closes a connection that is idle for ten seconds.
                if interval > 8:
                    connection.close()

    def follow(self, path):
        with socket.create_connection(("127.0.0.1", self.port)) as stream:
            self.streams.append(stream)
            stream.sendall(f"GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
            data = stream.recv(1 << 20)
            assert data.startswith(b"HTTP/1.1 200"), f"{path}: {data[:1000]}"
            while data := stream.recv(1 << 20):
                assert b"event: error" not in data, f"{path}: {data[-1000:]}"
                self.stream_bytes.append(len(data))
            assert self.is_over.is_set(), f"the stream {path} has ended"

    def search(self):
        with self.connect() as connection:
            cursor = None
            while not self.is_over.is_set():
                query = urllib.parse.urlencode(
                    {"contains": "no record has this text"} | ({"cursor": cursor} if cursor else {})
                )
                page = json.loads(self.get(connection, f"/api/v1/topics/archive/records?{query}"))
                cursor, self.scanned = page["next_cursor"], self.scanned + page["scanned"]


def produce(topic, flags):
    """Runs loadgen and returns its report. A run that falls behind its rate still has one."""
    with tempfile.NamedTemporaryFile("r") as report:
        command = [
            os.environ["LOADGEN"],
            "produce",
            "-q",
            "-b",
            f"127.0.0.1:{PORT}",
            "--topic",
            topic,
            "--json",
            report.name,
        ]
        done = subprocess.run(command + flags.split(), capture_output=True, text=True)
        result = json.loads(report.read() or "{}")
    assert result.get("latency"), f"loadgen failed:\n{done.stdout}{done.stderr}"
    return result


def load(options):
    workload = f"{WORKLOADS[options.workload]} --payload text --warmup 1 --duration {options.seconds}"
    with open_broker(options.memory or "1GiB", "log.retention.check.interval.ms=1000") as broker:
        # Retention bounds the disk use. The produce runs evict the archive from the cache, so searches read the disk.
        retention = {"retention.bytes": str(256 << 20), "segment.bytes": str(128 << 20)}
        broker.api.call("POST", "/topics", {"name": "load", "partitions": 6, "configs": retention})
        topics = {f"topic-{number}": 10 for number in range(50)}
        populate(
            broker,
            topics,
            {f"group-{number}": ("load", 6) if number < 5 else (f"topic-{number}", 10) for number in range(50)},
        )
        add_security(broker)
        produce("archive", f"--create 6 --payload text --records {options.archive_mib << 10}")
        streams, consoles = record_consoles(broker, options)
        maximum = statistics.median(produce("load", workload)["records_per_s"] for _ in range(3))
        print(f"workload {options.workload}: at most {maximum:.0f} records/s; the rounds run at half of that")
        workload += f" --rate {maximum / 2:.0f} --arrival poisson"
        produce("load", workload)
        p99 = {"quiet": [], "busy": []}
        for number in range(1, options.rounds + 1):
            for kind in ("quiet", "busy") if number % 2 else ("busy", "quiet"):
                cpu_before, began = time.process_time(), time.monotonic()
                with (
                    Replay(broker.api.port, streams, consoles, number)
                    if kind == "busy"
                    else contextlib.nullcontext() as replay
                ):
                    report = produce("load", f"{workload} --seed {number}")
                seconds, latency = time.monotonic() - began, report["latency"]
                p99[kind].append(latency["p99_ms"])
                line = f"round {number:>2} {kind:<5} p50 {latency['p50_ms']:6.2f} ms, p99 {latency['p99_ms']:7.2f} ms"
                if replay:
                    assert replay.scanned and replay.stream_bytes, "the search or the live tail returned nothing"
                    line += (
                        f"; {len(replay.requests) / seconds:.1f} requests/s, "
                        f"search {replay.scanned / seconds / 1024:.0f} MiB/s, streams "
                        f"{sum(replay.stream_bytes) / seconds / 1024:.0f} KiB/s, "
                        f"replay {(time.process_time() - cpu_before) / seconds:.1%} of a CPU"
                    )
                print(line + ("" if report["ok"] else "; loadgen reports a failure"))
        broker.check_alive()
    quiet, busy = map(statistics.median, p99.values())
    print(f"median p99: quiet {quiet:.2f} ms, busy {busy:.2f} ms, ratio {busy / quiet:.2f} (limit {MAX_P99_RATIO})")
    return busy / quiet <= MAX_P99_RATIO


def cpu_seconds(broker):
    """Returns the CPU time of all threads, including ended ones. The clock id is that of clock_getcpuclockid(3)."""
    return time.clock_gettime(~broker.process.pid << 3 | 2)


def idle(options):
    variants = {"console on": {}, "console off": {}}
    if "BASE" in os.environ:
        variants["BASE"] = {"binary": os.environ["BASE"]}
    else:
        print("BASE is not set, so the only comparison is with --console off.")
    with contextlib.ExitStack() as stack:
        brokers = {}
        for number, (name, binary) in enumerate(variants.items()):
            flags = ["--memory", options.memory or "1GiB", *(["--console", "off"] if name == "console off" else [])]
            brokers[name] = stack.enter_context(WebBroker(*flags, port=PORT + 10 * number, **binary))
        # A new broker first prepares its journals.
        time.sleep(options.idle / 4)
        before = {name: cpu_seconds(broker) for name, broker in brokers.items()}
        time.sleep(options.idle)
        usage = {}
        for name, broker in brokers.items():
            status = Path(f"/proc/{broker.process.pid}/status").read_text()
            field = lambda key: int(re.search(rf"^{key}:\s+(\d+)", status, re.M)[1])
            usage[name] = memory, cpu = field("VmRSS") << 10, (cpu_seconds(broker) - before[name]) / options.idle
            print(
                f"{name:<12} resident {memory / 1e6:6.1f} MB (anonymous {field('RssAnon') * 1024 / 1e6:.1f}), "
                f"{field('Threads')} threads, {cpu:.3%} of a CPU"
            )
    memory, cpu = usage.pop("console on")
    for name, (other_memory, other_cpu) in usage.items():
        print(
            f"against {name}: {(memory - other_memory) / 1e6:+.1f} MB (limit {MAX_IDLE_BYTES / 1e6:.0f}), "
            f"{cpu - other_cpu:+.3%} of a CPU (limit {MAX_IDLE_CPU:.1%})"
        )
    return all(memory - other[0] <= MAX_IDLE_BYTES and cpu - other[1] <= MAX_IDLE_CPU for other in usage.values())


def main():
    parts = {"scale": scale, "load": load, "idle": idle}
    parser = argparse.ArgumentParser(prog="console.sh")
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"{', '.join(parts)} (all)")
    parser.add_argument("--memory", help="the broker's --memory (6GiB for scale, otherwise 1GiB)")
    parser.add_argument("--files", metavar="DIR", help="serve the console from DIR, which slows page loads")
    parser.add_argument("--workload", choices=WORKLOADS, default="mid", help="load: as in bench.sh (mid)")
    for flag, default, meaning in [
        ("topics", 1000, "scale: topics"),
        ("partitions", 100, "scale: partitions per topic"),
        ("wide", 10_000, "scale: partitions of one more topic"),
        ("groups", 10_000, "scale: groups"),
        ("loads", 3, "scale: loads of each page"),
        ("archive-mib", 1024, "load: size of the topic that is searched"),
        ("record", 35, "load: seconds for which the consoles' requests are recorded"),
        ("rounds", 11, "load: pairs of a quiet and a busy run"),
        ("seconds", 5, "load: length of each run"),
        ("idle", 60, "idle: seconds to measure"),
    ]:
        parser.add_argument(f"--{flag}", type=int, default=default, metavar="N", help=f"{meaning} ({default})")
    options = parser.parse_args()
    if unknown := set(options.parts) - set(parts):
        parser.error(f"unknown part {', '.join(unknown)}")
    sys.stdout.reconfigure(line_buffering=True)
    missed = []
    for name in options.parts or parts:
        print(f"=== {name}")
        if not parts[name](options):
            missed.append(name)
    if missed:
        sys.exit(f"over the limit: {', '.join(missed)}")


if __name__ == "__main__":
    main()
