"""One topic is idle after two small records per partition, while another is written continuously.

Memory must stay within the limit, and the idle topic must not raise the CPU cost per GB.
"""

import re
import subprocess

import pytest
from chaos.faults.case import fault_case

pytestmark = pytest.mark.nightly


COST_FACTOR = 1.4


@pytest.mark.parametrize("memory", [512, 256])
@fault_case
def test_mixed_load(c, memory, loadgen):
    broker = c.start(memory=memory, journal=None)

    def run(topic, flags):
        command = [loadgen, "produce", "-b", f"127.0.0.1:{broker.port}", "--topic", topic]
        command += f"--duration 2 --warmup 0.5 --quiet --broker-pid {broker.process.pid} {flags}".split()
        printed = subprocess.run(command, capture_output=True, text=True, timeout=120)
        cost = re.search(r"broker CPU.*?([\d.]+) CPU-s/GB", printed.stdout + printed.stderr)
        return float(cost[1]) if cost else None

    def busy():
        cost = run("busy", "--create 24 --record-bytes 4000 --batch-bytes 500000 --connections 8")
        assert cost, f"loadgen failed; {broker.last_message()}"
        return cost

    alone = busy()
    run("idle", "--create 400 --record-bytes 100 --batch-records 1 --connections 64 --records 800")
    with_idle = [busy() for _ in range(4)]
    print(f"CPU-s/GB alone {alone:.2f}, with an idle topic {' '.join(f'{cost:.2f}' for cost in with_idle)}")
    c.check_time(with_idle[-1] <= COST_FACTOR * alone, "an idle topic does not raise CPU per GB")
