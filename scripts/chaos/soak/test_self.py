"""Shows that each check of the soak accepts a correct run, and fails on a planted fault."""

import itertools
import subprocess
from unittest.mock import Mock, patch

import pytest
from brokers import Failure
from chaos.soak import checks
from chaos.soak.clients import common, compaction, relaxed, sequences, transactions
from chaos.soak.cluster import Process
from chaos.soak.faults import ALL, Fault, Faults
from chaos.soak.load import JAVA, history_checker, java_class_path
from chaos.soak.network import MIRROR, NODES
from chaos.soak.options import Options

pytestmark = pytest.mark.nightly

HISTORY = """topic 1
begin 1 0
within 1 10 1 0
within 1 12 1 0
placed 10 0
placed 12 1
ending 1 commit
ended 1 commit
sweep
shown 1 0 0 10 1 12
swept 1
"""


def check(verify, correct, *faults):
    verify(correct)
    for fault in faults:
        with pytest.raises(AssertionError):
            verify(fault)


def test_sequence():
    sequence = sequences.Sequence("events", 1, 100)
    sequence.next_number = 6

    def read(records):
        cursor = sequences.Cursor(sequence, [0])
        for offset, number in records:
            cursor.add(0, offset, sequence.value(number))

    check(read, [(0, 0), (1, 1)], [(1, 1)], [(0, 0), (0, 0)], [(0, 0), (1, 0)], [(0, 1), (1, 0)])
    value = sequence.value(1)
    check(lambda it: sequences.Cursor(sequence, [1]).add(0, 1, it), value, value[:-1] + b"!", b"")
    message = Mock(offset=lambda: 5, latency=lambda: 0)
    check(lambda it: sequence.on_delivery(*it, message), (5, None), (4, None), (5, "an error"))
    inferred = Mock(offset=lambda: None, latency=lambda: 0)
    check(lambda number: sequence.on_delivery(number, None, inferred), 4, 5)


def test_compaction():
    table = compaction.Table()
    table.expected = {"a": 1}
    old, latest, deleted = ((offset, key, table.value(offset)) for offset, key in enumerate("aab"))
    faults = [], [old], [latest, latest], [latest, old], [latest, deleted], [(1, "a", b"changed")]
    check(table.verify_scan, [old, latest, deleted, (3, "b", None)], *faults)


def test_transactions(monkeypatch):
    monkeypatch.setenv("CHECKER", history_checker())
    lost, repeated, torn = (HISTORY.replace("10 1 12", it) for it in ("10", "10 1 12 2 12", "10\nhidden 1 0 1 12"))
    check(transactions.check_history, HISTORY, lost, repeated, torn, HISTORY.replace("commit", "abort"))
    check(lambda it: transactions.check_history(it.replace("placed 12 1\n", "")), HISTORY, lost, repeated)
    records = [(0, 2), (1, 1), (2, 4)]
    check(lambda it: transactions.verify_reads(it, records), records, records[1:], records * 2)
    check(lambda it: transactions.verify_reads(it, it), records, [(0, 4), (1, 2)])


def test_relaxed():
    def read(numbers, crashes_ms=(450,), acknowledged=range(7), logs="possible loss: partition=clicks-0"):
        """Record n was appended at 100 n ms."""
        clicks = relaxed.Clicks()
        clicks.acknowledged[0] = {number: 100 * number for number in acknowledged}
        with patch.object(relaxed, "crash_times_ms", lambda: crashes_ms), patch.object(relaxed, "say"):
            for offset, number in enumerate(numbers):
                clicks.verify(0, offset, common.value_of(0, number, relaxed.VALUE_BYTES), 100 * number)
        clicks.verify_reports(logs)

    allowed = [0, 1, 5, 6]
    beyond_window = [0, 5]
    check(read, allowed, beyond_window, [0, 1, 3, 4], [0, 1, 2, 3, 4, 6], [0, 1, 1], [0, 1, 5, 4])
    check(lambda it: read(allowed, crashes_ms=it), [450], [])
    check(lambda it: read(allowed, acknowledged=it), range(5), range(4))
    check(lambda it: read(allowed, logs=f"possible loss: partition={it}"), "clicks-0", "clicks-1")


def test_schemas():
    from chaos.soak.clients import schemas  # Its libraries would slow the collection down.

    check(lambda it: schemas.verify_versions(*it), ([7, 8], [1, 2]), ([7, 7], [1, 2]), ([7, 8], [1]))


def test_rejection():
    def write(error):
        common.rejection(Mock(produce=lambda *_, on_delivery: on_delivery(error, None)), "events")

    check(write, Mock(), None)


def test_java_clients():
    subprocess.run([*JAVA, "-cp", java_class_path(), "SelfTest"], check=True)


def clean_results():
    """Returns two steady hours, in which node 1 is long-lived."""
    results = checks.Results(Options(seconds=7200, seed=0, load=1, gap_s=40))
    results.seconds = 7200
    results.audits = dict.fromkeys(checks.AUDITS, "")
    results.faults = [Fault(kind, "", 30, 90) for kind in checks.FAULT_KINDS]
    of_node = {"rss_mib": 200, "peak_mib": 220, "state_mib": 20, "descriptors": 300, "downloaded_mib": 1}
    row = {f"{name}_{node}": value for name, value in of_node.items() for node in (*NODES, MIRROR)}
    row |= {"calm": 1, "p50_ms": 10, "p99_ms": 20, "relative_cpu": 20, "disk_gb": 3, "deleted_files_1": 0}
    row |= {"p90_ms": 15, "acknowledged_per_s": 150, "cluster_state_mib": 20, "not_durable_1": 1}
    for seconds in range(60, 7200, 60):
        results.samples.append(row | {"seconds": seconds})
        for progress in results.progress.values():
            progress.update(seconds, [seconds, seconds])
    return results


def expect(results, *names):
    assert [it.name for it in checks.verdicts(results) if not it.passed] == list(names)


def test_clean_run():
    expect(clean_results())


def test_steady_growth():
    for column, per_hour, name in [
        ("rss_mib_1", 20, "trend: resident MiB of node 1"),
        ("deleted_files_1", 2, "trend: open deleted files of node 1"),
        ("cluster_state_mib", 8, "trend: MiB of state of the three nodes"),
        ("state_mib_4", 8, "trend: MiB of state of the mirror"),
        ("descriptors_1", 40, "trend: descriptors of node 1"),
        ("p50_ms", 10, "trend: p50 produce latency in ms"),
        ("p99_ms", 20, "trend: p99 produce latency in ms"),
        ("relative_cpu", 8, "trend: CPU time, relative to the calibration"),
        ("peak_mib_2", 50, "peak memory"),
        ("disk_gb", 4, "disk use"),
        ("damaged_1", 1, "storage"),
        ("downloaded_mib_1", -4, "reads from the store"),
    ]:
        results = clean_results()
        for row in results.samples:
            row[column] = row.get(column, 0) + per_hour * row["seconds"] / 3600
        expect(results, name)


def test_no_early_acknowledgement():
    results = clean_results()
    results.samples = [row | {"not_durable_1": 0} for row in results.samples]
    expect(results, "relaxed durability")


def test_gray_fault():
    for change, name in [({"p90_ms": 200}, "latency"), ({"acknowledged_per_s": 112}, "progress")]:
        results = clean_results()
        results.samples[0] |= change
        expect(results, f"gray faults: {name}")
    results = clean_results()
    results.samples[0]["seconds"] = 40
    results.faults[checks.FAULT_KINDS.index("gray")].is_misdiagnosed = True
    expect(results, "gray faults: latency", "gray faults: progress", "gray faults: diagnosis")


def test_two_rounds_have_every_fault():
    faults = Faults(None, None, None, clean_results().options)
    planned = list(itertools.islice(faults.schedule(), 30))
    assert {getattr(faults, name).__name__ for name, _ in planned} == set(ALL)
    assert sum(faults.options.long_lived in targets for _, targets in planned) == 2


def test_hold_time():
    def recover(slow_nodes, relapses, healthy_at_s):
        """Returns whether a node was restarted."""
        slept = []
        node = Mock()
        cluster = Mock(is_healthy=lambda: sum(slept) >= healthy_at_s, slow_nodes=lambda: slow_nodes)
        cluster.configure_mock(nodes=dict.fromkeys(NODES, node), attempt=lambda _: Mock(stdout=""))
        faults = Faults(cluster, None, Mock(now=lambda: sum(slept), sleep=slept.append), clean_results().options)
        faults.times_degraded.update(dict.fromkeys(NODES, relapses))
        faults.wait_until_healthy()
        return node.start.called

    assert not recover([1], 4, 500)
    assert not recover([2], 1, 70)
    assert recover([2], 2, 10)
    for slow_nodes, relapses in ([], 4), ([1], 0), ([2], 4):
        with pytest.raises(Failure):
            recover(slow_nodes, relapses, 500)


def test_no_calm_samples():
    results = clean_results()
    results.samples = [row | {"calm": 0} for row in results.samples]
    assert {it.passed for it in checks.trends(results)} == {False}


def test_silent_feature_and_stalled_partition():
    for feature in checks.FEATURES:
        results = clean_results()
        results.progress[feature] = checks.Progress()
        expect(results, f"progress: {feature}")
        for seconds in range(60, 7200, 60):
            results.progress[feature].update(seconds, [seconds, 600 if 600 < seconds < 900 else seconds])
        expect(results, f"progress: {feature}")


def test_incomplete_run():
    results = clean_results()
    results.failures.append("a violation")
    results.audits = checks.Results(results.options).audits
    results.faults.pop()
    expect(results, "clients and nodes", *checks.AUDITS, "faults")


def test_trends_of_aborted_run():
    results = clean_results()
    results.options.seconds *= 2
    assert {it.passed for it in checks.trends(results)} == {True}


def test_unexpected_exit(tmp_path):
    with Process(["false"], tmp_path / "false.log") as server:
        server.process.wait()
        for action in (server.check, server.crash, server.shut_down):
            with pytest.raises(Failure):
                action()
