"""The section `pipelines`: runs `bench.sh sustained`, and converts its results."""

import csv
import os
import subprocess

import bench
import binaries

from . import install
from .processes import RunFailed

SATURATED = {
    "throughput": "12 partitions",
    "release-gate": "100 partitions",
    "keyed": "48 partitions, keyed",
    "many-partitions": "2,000 partitions",
}
FIXED_RATE = {
    "simple@10k": "6 partitions, 10,000 records/s",
    "release-gate@20k": "100 partitions, 20,000 records/s",
    "keyed@50k": "48 partitions, keyed, 50,000 records/s",
    "many-partitions@10k": "2,000 partitions, 10,000 records/s",
    "fan-out@3k": "20 groups, 3,000 records/s",
    "transactions@10k": "Transactions, 10,000 records/s",
}
CONTESTANTS = {"new": "Corelog", "kafka": "Kafka"}
# The duration of one round of all cases on two CPUs.
ROUND_SECONDS = 550


def add_runs(section, path, corelog_version):
    """Adds the cases, contestants and runs of a `sustained.csv`. Volumes and CPU times are those of one second."""
    about = lambda product, version: {"product": product, "version": version, "flushes": product == "corelog",
                                      "durability": "default, acks=all"}
    section.contestants.update(
        Corelog=about("corelog", corelog_version), Kafka=about("kafka", install.VERSIONS["kafka"])
    )
    for chart, titles, metrics in [("saturated", SATURATED, ["mb", "p99", "end_to_end_p99", "cpu_gb"]),
                                   ("fixed-rate", FIXED_RATE, ["cores", "p99", "p50", "end_to_end_p99"])]:
        for case, title in titles.items():
            section.cases[title] = {"chart": chart, "metrics": metrics, "setup": f"bench.sh sustained {case}"}
    titles = SATURATED | FIXED_RATE
    for row in csv.DictReader(path.read_text().splitlines()):
        if row["workload"] not in titles or row["contestant"] not in CONTESTANTS:
            continue
        run = {
            "case": titles[row["workload"]],
            "contestant": CONTESTANTS[row["contestant"]],
            "round": int(row["round"]),
        }
        if row["mb_per_s"]:
            run.update(seconds=1, bytes=float(row["mb_per_s"]) * 1e6, cpu_s=float(row["cores"]))
            run.update({name: float(row[name]) for name in ("p50_ms", "p99_ms", "end_to_end_p99_ms") if row[name]})
        if row["ok"] != "True":
            run["error"] = "loadgen reported a failure"
        section.runs.append(run)


def pipelines(runner, _logs):
    out = runner.options.out / "raw" / "pipelines"
    results = out / "sustained.csv"
    results.unlink(missing_ok=True)
    settings = {
        "OUT": out,
        "DATA": bench.DATA / "pipelines",
        "ROUNDS": runner.options.rounds,
        "CONTESTANTS": "new kafka",
        "KAFKA_LIBS": bench.LIBS,
    }
    command = [bench.ROOT / "scripts/bench.sh", "sustained", *SATURATED, *FIXED_RATE]
    process = subprocess.Popen(command, env=os.environ | {name: str(value) for name, value in settings.items()},
                               start_new_session=True)
    try:
        if process.wait():
            raise RunFailed(f"bench.sh sustained exited with status {process.returncode}")
    finally:
        process.terminate()
        process.wait()
        if results.exists():
            add_runs(
                runner.section, results, subprocess.check_output([binaries.BROKER, "--version"], text=True).split()[1]
            )
