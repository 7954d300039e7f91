"""The contestant `disk` of `bench.sh sustained`: the durable writes of `throughput` at a rate, without a broker.

fio starts a write's clock when it submits the write, which hides the writes that a stall delays. Here, as in loadgen,
latency counts from the time at which a write was due.
"""

import mmap
import os
import statistics
import time
from concurrent.futures import ThreadPoolExecutor

# The settings of loadgen's workload `throughput`.
RECORD_BYTES = 1024
PRODUCERS = 3
MAX_IN_FLIGHT = 5
LINGER_SECONDS = 0.001
BLOCK_BYTES = 4096
FILE_BYTES = 256 << 20
FILL_BYTES = 1 << 20
# A run fails as overloaded if it achieves less than this share of the offered rate.
MIN_ACHIEVED_SHARE = 0.95


def write_bytes(records_per_s):
    """Returns the size of the records that one producer collects during its linger, in whole blocks."""
    records = 1 + records_per_s / PRODUCERS * LINGER_SECONDS
    return max(1, round(records * RECORD_BYTES / BLOCK_BYTES)) * BLOCK_BYTES


def random_block(size):
    block = mmap.mmap(-1, size)  # aligned for direct I/O
    block.write(os.urandom(size))
    return block


def fill(path):
    """Writes the whole file, so that an overwrite needs no allocation by the filesystem."""
    block = random_block(FILL_BYTES)
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_DIRECT), "wb", buffering=0) as file:
        for _ in range(FILE_BYTES // FILL_BYTES):
            file.write(block)
        os.fsync(file.fileno())


def measure(path, records_per_s, warmup, duration):
    """Overwrites a filled file in an open loop, with as many writes in flight as the producers have requests."""
    size = write_bytes(records_per_s)
    block = random_block(size)
    interval = size / (records_per_s * RECORD_BYTES)
    writers = PRODUCERS * MAX_IN_FLIGHT
    descriptor = os.open(path, os.O_WRONLY | os.O_DIRECT | os.O_DSYNC)
    begun = time.monotonic() + 0.1  # after the start of the threads
    measured_from = begun + warmup
    end = measured_from + duration

    def write(number):
        """Returns the latencies in milliseconds of the writes that finish after the warm-up."""
        latencies = []
        while max(due := begun + number * interval, now := time.monotonic()) < end:
            time.sleep(max(0, due - now))
            os.pwrite(descriptor, block, number % (FILE_BYTES // size) * size)
            if (finished := time.monotonic()) >= measured_from:
                latencies.append((finished - due) * 1e3)
            number += writers
        return latencies

    try:
        with ThreadPoolExecutor(writers) as pool:
            latencies = [latency for own in pool.map(write, range(writers)) for latency in own]
    finally:
        os.close(descriptor)
    if len(latencies) < 2:
        return {"ok": False}
    percentiles = statistics.quantiles(latencies, n=100, method="inclusive")
    return {"ok": len(latencies) >= MIN_ACHIEVED_SHARE * duration / interval,
            "mb_per_s": len(latencies) * size / duration / 1e6, "request_kib": size / 1024,
            "p50_ms": percentiles[49], "p99_ms": percentiles[98]}
