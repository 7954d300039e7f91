"""Implements soak.sh: runs the broker and its load, injects kills, samples statistics and checks the results."""

import argparse
import json
import os
import pathlib
import random
import shutil
import subprocess
import sys
import tempfile
import threading
import time

import stats
from brokers import Broker, Failure, exit_on_sigterm, free_port, size_mib
from stats import Row, Sample

HERE = pathlib.Path(__file__).resolve().parent
MEMORY_MIB = 512
# Active partitions: the bulk, small, checked, ledger, table and ring topics, one short-lived topic, and one coordinator
# partition per group and transactional producer.
BULK_PARTITIONS, SMALL_PARTITIONS = 24, 12
HOT = BULK_PARTITIONS + SMALL_PARTITIONS + 8 + 4 + 5 + 4 + 4
# Schedule of the bulk writes, the small writes and the read-back, as fractions of a minute.
BULK_SHARE, SMALL_SHARE, READ_AT = 0.33, 0.17, 0.6
BULK_MB_PER_S, SMALL_PER_S = 76, 4000


class SoakBroker(Broker):
    """The broker process, restarted on the same data after each kill."""

    def __init__(self, binary, work):
        self.data = work / "data"
        self.port, self.http_port = free_port(), free_port()
        command = [binary, "serve", "--data-dir", self.data, "--listen", f"127.0.0.1:{self.port}"]
        command += ["--http", f"127.0.0.1:{self.http_port}"]
        command += ["--memory", f"{MEMORY_MIB}MiB", "--set", "group.initial.rebalance.delay.ms=100"]
        # Otherwise a producer's metadata request would recreate a deleted topic with one partition.
        command += ["--set", "auto.create.topics.enable=false"]
        command += ["--set", "log.retention.check.interval.ms=10000", "--set", "log.cleaner.backoff.ms=5000"]
        super().__init__(command, work / "broker.log")
        self.peak_mib, self.incarnations, self.slowest_start = 0.0, 0, 0.0
        # Set while the broker accepts connections.
        self.up = threading.Event()

    def start(self):
        began = time.monotonic()
        super().start()
        self.wait_until_started(60)
        self.incarnations += 1
        self.up.set()
        self.slowest_start = max(self.slowest_start, time.monotonic() - began)

    def watch(self):
        """Records the peak memory of the current process."""
        self.check_running()
        self.peak_mib = max(self.peak_mib, self.peak_memory())

    def sample(self, at):
        return Sample(self.process.pid, self.http_port, at)

    def crash(self):
        self.watch()
        self.up.clear()
        self.kill()

    def disk_gb(self):
        return size_mib(self.data) * 2**20 / 1e9


class Bulk:
    """The loadgen workload.

    Each minute it writes a burst of large batches and a burst of small records, reads both back, and deletes the
    previous minute's topics. Errors that loadgen detects go to the event log.
    """

    def __init__(self, broker, clients, loadgen, work, minute_s):
        self.broker, self.clients, self.loadgen, self.work, self.minute_s = broker, clients, loadgen, work, minute_s
        self.old, self.running, self.not_kept_up = [], None, 0
        self.thread = threading.Thread(target=self.clients.guarded, args=(self.run,), daemon=True)

    def run(self):
        minute = 0
        while not self.clients.stop.is_set():
            began = time.monotonic()
            self.minute(minute, began)
            minute += 1
            self.clients.stop.wait(max(0, began + self.minute_s - time.monotonic()))

    def minute(self, number, began):
        bulk, small = f"bulk-{number}", f"small-{number}"
        rate = BULK_MB_PER_S * 1e6 / 1024
        large = f"--create {BULK_PARTITIONS} --record-bytes 1024 --batch-bytes 65536 --connections 24 --in-flight 5"
        large += f" --rate {rate:.0f} --arrival burst --burst 8 --duration {BULK_SHARE * self.minute_s:.1f}"
        one = f"--create {SMALL_PARTITIONS} --record-bytes 100 --batch-records 1 --connections 60 --in-flight 5 --shared"
        one += f" --rate {SMALL_PER_S} --arrival poisson --duration {SMALL_SHARE * self.minute_s:.1f}"
        written = [(bulk, self.write(bulk, large + (" --idempotent" if number % 2 else "")))]
        written += [(small, self.write(small, one))]
        self.clients.stop.wait(max(0, began + READ_AT * self.minute_s - time.monotonic()))
        for topic, acked in written:
            if acked is not None:
                self.read(topic, acked)
        for topic in self.old:
            self.clients.delete(topic)
        self.old = [topic for topic, acked in written if acked is not None]

    def write(self, topic, options):
        """Returns the number of acknowledged records, or None if the topic was not created."""
        if self.clients.stop.is_set():
            return None
        report, disturbed = self.call("produce", topic, options)
        if report is None:
            return None
        self.clients.log.topic(topic)
        for failure in report["failures"]["first"]:
            if "does not keep up" in failure:
                self.not_kept_up += 1
            elif "was acknowledged before" in failure or ", expected " in failure:
                self.clients.log.broken("Order", topic, failure)
            elif not disturbed:
                self.clients.log.broken("Stuck", topic, failure)
        return report["records_with_warmup"]

    def read(self, topic, acked):
        options = "--until-end --connections 2 --from earliest"
        for _ in range(5):
            report, disturbed = self.call("consume", topic, options)
            if report is not None and not (disturbed and report["failures"]["count"]):
                break
        else:
            return self.clients.log.broken("Stuck", topic, "cannot be read back")
        for failure in report["failures"]["first"]:
            kinds = {"records are missing": "Lost", "duplicate": "Duplicate", "corrupt": "Corrupt", "CRC": "Corrupt"}
            kind = next((kind for printed, kind in kinds.items() if printed in failure), "Stuck")
            self.clients.log.broken(kind, topic, failure)
        read = report["records_with_warmup"]
        if read < acked and not self.clients.stop.is_set():
            self.clients.log.broken("Lost", topic, f"has {read} records of {acked} that were acknowledged")

    def call(self, command, topic, options):
        """Runs loadgen. Returns its report, if any, and whether the broker was killed during the run."""
        while not self.broker.up.wait(0.1) and not self.clients.stop.is_set():
            pass
        incarnation, path = self.broker.incarnations, self.work / "loadgen.json"
        path.unlink(missing_ok=True)
        words = [self.loadgen, command, "--bootstrap", f"127.0.0.1:{self.broker.port}", "--topic", topic, "--quiet"]
        words += ["--json", path, *options.split()]
        self.running = subprocess.Popen(
            [str(word) for word in words], stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True
        )
        printed = self.running.communicate()[1]
        disturbed = self.broker.incarnations != incarnation or not self.broker.up.is_set()
        if path.exists() and path.stat().st_size:
            return json.loads(path.read_text()), disturbed
        if not disturbed and not self.clients.stop.is_set():
            self.clients.log.broken("Stuck", topic, printed.strip()[:300])
        return None, disturbed

    def end(self):
        """Interrupts the running loadgen. Its partial results still count."""
        if self.running is not None and self.running.poll() is None:
            self.running.terminate()
        self.thread.join(120)


class Soak:
    def __init__(self, options):
        self.seconds, self.options = options.hours * 3600, options
        # The sampling interval: one minute, or less in a short run.
        self.minute_s = min(60.0, max(10.0, self.seconds / 12))
        self.work = pathlib.Path(options.work or tempfile.mkdtemp(prefix="corelog-soak-"))
        self.rng = random.Random(options.seed)
        self.broker = SoakBroker(options.broker, self.work)
        self.rows, self.kills, self.began = [], [], time.monotonic()
        self.quiet_s = min(3600.0, self.seconds / 2) if self.seconds < 7200 else 3600.0

    def now(self):
        return time.monotonic() - self.began

    def run(self):
        """Runs the soak test. Returns True if all checks pass."""
        from clients import Clients, Log

        self.work.mkdir(parents=True, exist_ok=True)
        print(f"{self.options.hours} h, kills from {self.quiet_s / 60:.1f} min on, seed {self.options.seed}, {self.work}")
        log = Log(self.work / "events")
        self.broker.start()
        clients = Clients(self.broker.port, log, self.minute_s / 60, self.options.seed)
        clients.prepare()
        bulk = Bulk(self.broker, clients, self.options.loadgen, self.work, self.minute_s)
        rest_before = stats.held(self.broker.process.pid, self.broker.data)
        self.began = time.monotonic()
        clients.start()
        bulk.thread.start()
        try:
            self.watch(clients)
        finally:
            clients.stop.set()
            bulk.end()
        clients.end()
        clients.sweep()
        self.rest(clients)
        rest_after = stats.held(self.broker.process.pid, self.broker.data)
        self.broker.watch()
        status = self.broker.stop()
        return self.evaluate(clients, (rest_before, rest_after), status)

    def watch(self, clients):
        """Samples statistics and kills the broker until the time is up."""
        print(Row.HEAD, flush=True)
        before, disturbed = self.broker.sample(self.now()), True
        next_row, next_kill = self.minute_s, self.next_kill(self.quiet_s)
        while self.now() < self.seconds:
            time.sleep(0.5)
            self.broker.watch()
            if self.now() >= next_kill:
                self.kill()
                disturbed, next_kill = True, self.next_kill(self.now())
                # Counters reset when the broker restarts.
                before = self.broker.sample(self.now())
            if self.now() >= next_row and self.now() > before.at:
                after = self.broker.sample(self.now())
                self.rows.append(Row(before, after, self.broker.disk_gb(), disturbed))
                print(self.rows[-1], flush=True)
                before, disturbed, next_row = after, False, next_row + self.minute_s
            if clients.failures:
                raise Failure(f"a client failed: {clients.failures[0]}")

    def next_kill(self, after):
        """Schedules a kill every five to ten minutes, or one or two kills in a short run."""
        return after + self.rng.uniform(0.05, 0.1) * min(6000.0, self.seconds * 2)

    def kill(self):
        self.kills.append(self.now())
        self.broker.crash()
        time.sleep(self.rng.uniform(0, 2))
        self.broker.start()

    def rest(self, clients):
        """Deletes the remaining temporary topics and gives the broker time to release resources."""
        for topic in [name for name in clients.log.names if name.startswith(("bulk", "small", "temporary"))]:
            clients.delete(topic)
        time.sleep(min(10, self.minute_s))

    def evaluate(self, clients, rest, status):
        found = stats.verdicts(self.rows, self.seconds, MEMORY_MIB, self.broker.peak_mib, rest, HOT)
        found.append(("all clients finish", not clients.failures, "; ".join(clients.failures[:3]) or "no failures"))
        if clients.stuck_groups:
            text = f"{clients.stuck_groups} became unresponsive and were killed; the cause may be the client or the broker"
            found.append(("groups' members", None if clients.stuck_groups < 3 else False, text))
        found.append(("the broker shuts down cleanly", status == 0, f"status {status}"))
        clients.log.file.close()
        with open(self.work / "events") as events:
            printed = subprocess.run([self.options.checker], stdin=events, capture_output=True, text=True)
        print((printed.stdout + printed.stderr).strip())
        last = (printed.stdout.strip().split("\n") or [""])[-1]
        found.append(("0 lost, 0 duplicated, 0 reordered", printed.returncode == 0, last or "no verdict"))
        print(f"{len(self.kills)} kills, the slowest start {self.broker.slowest_start:.2f} s")
        for name, holds, text in found:
            print(f"{'info' if holds is None else 'pass' if holds else 'FAIL'}  {name}: {text}")
        failed = sum(holds is False for _, holds, _ in found)
        print(f"soak: {sum(holds is True for _, holds, _ in found)} passed, {failed} failed")
        return failed == 0

    def clean_up(self, well):
        self.broker.kill()
        if well:
            shutil.rmtree(self.work, ignore_errors=True)
        else:
            shutil.rmtree(self.broker.data, ignore_errors=True)
            print(f"the event log and the broker log are in {self.work}")


def self_test(checker):
    """Verifies that the checks fail on planted faults and pass on a clean run."""
    wrong = stats.self_test()
    for log in sorted((HERE / "planted").glob("*")):
        with open(log) as events:
            printed = subprocess.run([checker], stdin=events, capture_output=True, text=True)
        last = printed.stdout.strip().split("\n")[-1]
        wanted = (log.name == "clean", f"{0 if log.name == 'clean' else 1} {log.name}")
        counted = log.name == "clean" and last == "0 lost, 0 duplicated, 0 reordered" or wanted[1] in last
        if printed.returncode != (0 if wanted[0] else 1) or not counted:
            wrong.append(f"{log.name}: status {printed.returncode}, {last}{printed.stderr}")
    print("\n".join(wrong) or "self-test passed")
    return not wrong


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("hours", type=float, nargs="?", default=2)
    parser.add_argument("--self-test", action="store_true")
    for name in ("broker", "loadgen", "checker"):
        parser.add_argument(f"--{name}")
    parser.add_argument("--work")
    parser.add_argument("--seed", type=int, default=int(time.time()))
    options = parser.parse_args()
    if not self_test(options.checker):
        return 1
    if options.self_test:
        return 0
    soak, well = Soak(options), False
    try:
        well = soak.run()
    except Failure as why:
        print(f"FAIL  the run was aborted: {why}")
        print("soak: 0 passed, 1 failed")
    finally:
        soak.clean_up(well)
    return 0 if well else 1


if __name__ == "__main__":
    exit_on_sigterm()
    sys.stdout.reconfigure(line_buffering=True)
    status = main()
    sys.stdout.flush()
    # A hung client thread must not keep the process alive.
    os._exit(status)
