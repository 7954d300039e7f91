"""Tests the parts of the benchmark that need no broker."""

import json
import shutil

import pytest
from tools import ROOT

from bench import cases, published
from bench.results import VOID_RULE, Attempts, Results

pytestmark = pytest.mark.ci


def test_the_page_compares_the_defaults_and_lists_what_kafka_wins(tmp_path):
    setup = {"Corelog": "1", "Kafka": "2", "Rounds": 1, "Seconds per saturated run": 60, "GB of a backlog": 5,
             "Maximum attempts": 1, **VOID_RULE}
    (tmp_path / "setup.json").write_text(json.dumps(setup))
    results = Results(tmp_path)
    for case, about in published.CASES.items():
        for name in about.contestants:
            figure = {"new-flush": 20.0, "kafka": 10.0, "new": 30.0, "kafka-flush": 5.0}[name]
            values = dict.fromkeys(published.METRICS.keys() - {"bandwidth_percent"}, figure)
            results.add(case, name, 1, values | {"ok": True, "stolen_share": 0.0, "device_written_per_byte": 1.0})
    assert published.write(tmp_path)
    page = (tmp_path / "README.md").read_text()
    assert "| 12 partitions, MB/s | **20** | 10 | 30 | 5 |" in page
    assert "| TLS, MB/s | **20** | 10 |  |  |" in page
    assert "| Local disk, produce ms | 20 / 20 | **10** / **10** | 30 / 30 | 5 / 5 |" in page
    losses = page.partition("## Where Kafka wins")[2].partition("## All results")[0]
    assert "| TLS | Produce p99, ms | 20 | 10 |" in losses
    assert "MB/s" not in losses


def test_the_saved_results_give_the_published_page(tmp_path):
    [folder] = (ROOT / "bench-results").glob("*-release")
    shutil.copytree(folder, tmp_path, dirs_exist_ok=True, ignore=shutil.ignore_patterns("README.md"))
    assert published.write(tmp_path)
    assert (tmp_path / "README.md").read_text() == (folder / "README.md").read_text()


def test_case_names_parse():
    rig = cases.Rig(nodes=3, volume="cloud", has_journal_volume=False, has_tls=True, compacts=False)
    name = "keyed@20k+lz4+sick+cloud+tls+100p"
    assert cases.parse(name) == cases.Case(name, "keyed", "20k", 100, "lz4", "sick", False, False, rig)
    for name in [*published.CASES, *sum(cases.GROUPS.values(), [])]:
        assert cases.parse(name).accepts("new")


@pytest.mark.parametrize("name", ["large", "keyed@", "keyed+p", "keyed+kill+sick", "keyed+journal", "restart@1k"])
def test_a_wrong_case_name_is_refused(name):
    with pytest.raises(ValueError):
        cases.parse(name)


def test_a_void_attempt_counts_only_when_none_remains():
    rows = [{"ok": "True", "stolen_share": share} for share in ("0.3", "0.2", "0.4")]
    assert Attempts(rows[:2], max_attempts=3, max_stolen_share=0.1).counted() is None
    assert Attempts(rows, max_attempts=3, max_stolen_share=0.1).counted() is rows[1]
