"""Follows, searches, pages through and exports records in the console, and checks that none goes missing."""

import re
import time

import pytest
from check.api_client import TIMEOUT_S, wait_until
from check.console.tab import SMALL_BROKER, operate
from confluent_kafka import Producer
from local_cluster import LocalCluster
from playwright.sync_api import expect

pytestmark = pytest.mark.ci

SET_HIDDEN = """isHidden => {
  Object.defineProperty(document, 'hidden', {value: isHidden, configurable: true});
  document.dispatchEvent(new Event('visibilitychange'));
}"""


def open_new_topic(ui, name, partitions):
    ui.api.call("POST", "/topics", {"name": name, "partitions": partitions})
    ui.open(f"/topics/{name}/records")
    ui.expect_title(name)
    expect(ui.main).to_contain_text("No records")


def start_tail(ui):
    ui.button("Live tail").click()
    expect(badge(ui)).to_have_text("Live")


def badge(ui):
    return ui.main.locator(".card-header .badge")


def progress(ui):
    return ui.main.locator(".card-header .hint")


def press(ui, text):
    """A search by role takes seconds on a page with a long table."""
    ui.main.locator("button.button", has_text=text).first.click()


def values(texts):
    return [{"value": str(text)} for text in texts]


def shown_values(ui):
    return ui.main.locator("tbody td:nth-child(5)")


def tail_has_a_burst(ui):
    open_new_topic(ui, "burst", 3)
    start_tail(ui)
    ui.produce("burst", values(range(1000)))
    expect(shown_values(ui)).to_have_count(1000)
    assert sorted(map(int, shown_values(ui).all_text_contents())) == list(range(1000))
    assert sorted(int(it["value"]) for it in ui.export()) == list(range(1000))
    ui.produce("burst", values(range(1000, 1200)))
    expect(ui.main.locator(".card-footer")).to_contain_text("The last 1,000 of 1,200 records")
    assert sorted(int(it["value"]) for it in ui.export()) == list(range(1200))
    ui.screenshot("tail", full_page=False)
    press(ui, "Show more")
    expect(shown_values(ui)).to_have_count(1200)


def export_has_all_matches(ui):
    ui.api.call("POST", "/topics", {"name": "matches", "partitions": 2})
    ui.produce("matches", values(f"match {number}" for number in range(1200)))
    ui.open("/topics/matches/records")
    ui.expect_title("matches")
    ui.fill({"Search for": "match"})
    ui.button("Search").click()
    for count in range(200, 1200, 200):
        expect(progress(ui)).to_contain_text(f"{count:,} matches")
        expect(ui.main.locator(".notice")).to_contain_text("The list and its export have only the matches so far")
        if count == 200:
            ui.screenshot("search-paused", full_page=False)
        press(ui, "Continue")
    expect(progress(ui)).to_have_text("1,200 matches · 1,200 offsets searched")
    expect(ui.main.locator(".notice")).to_have_count(0)
    assert len({it["value"] for it in ui.export()}) == 1200


def search_during_a_tail(ui):
    """Writes 1,000 records per second, in bursts that have more than one fetch of the tail."""
    open_new_topic(ui, "fast", 1)
    ui.fill({"Search for": "needle"})
    start_tail(ui)
    producer = Producer({**ui.cluster.client, "batch.size": 16_384})
    began = time.monotonic()
    for number in range(4000):
        if number % 2000 == 0:
            time.sleep(max(began + number / 1000 - time.monotonic(), 0))
        producer.produce("fast", key=str(number), value=("needle" if number % 200 == 199 else "hay").ljust(1000))
    assert producer.flush(TIMEOUT_S) == 0
    expect(ui.column("Records", "Key")).to_have_text([str(number) for number in range(3999, 0, -200)])
    expect(progress(ui)).to_have_text("20 matches · newest first")


def tail_resumes(ui):
    """The tab is hidden before its first record, and the topic has more partitions than a small cursor."""
    open_new_topic(ui, "wide", 200)
    start_tail(ui)
    wait_until("the tail to pause", lambda: hide_and_see_pause(ui))
    ui.produce("wide", [{"partition": 199, "value": "while hidden"}])
    ui.page.evaluate(SET_HIDDEN, False)
    expect(shown_values(ui)).to_have_text(["while hidden"])
    ui.button("Stop live tail").click()
    ui.produce("wide", [{"partition": 150, "value": "while stopped"}])
    ui.button("Continue").click()
    expect(shown_values(ui)).to_have_text(["while stopped", "while hidden"])
    expect(ui.main.locator(".notice")).to_have_count(0)


def hide_and_see_pause(ui):
    """A tail stays connected until it has a position at which to resume."""
    for is_hidden in False, True:
        ui.page.evaluate(SET_HIDDEN, is_hidden)
    return badge(ui).text_content() == "Connecting"


def first_page_has_all_partitions(ui):
    now_ms = int(time.time() * 1000)
    ui.produce("wide", [{"partition": it, "value": "later", "timestamp": now_ms + 1000 + it} for it in range(200)])
    ui.select("Start at", "Earliest")
    ui.button("Read").click()
    expect(shown_values(ui)).to_have_text(["while hidden", "while stopped"] + ["later"] * 48)


def tail_says_what_it_skips(ui):
    open_new_topic(ui, "flood", 1)
    start_tail(ui)
    ui.produce("flood", values(["first"]))
    expect(shown_values(ui)).to_have_count(1)
    ui.button("Stop live tail").click()
    producer = Producer({**ui.cluster.client, "compression.type": "lz4"})
    for _ in range(2000):
        producer.produce("flood", value="x" * 50_000)
    assert producer.flush(TIMEOUT_S) == 0
    ui.button("Continue").click()
    notice = ui.main.locator(".notice.warning")
    expect(notice).to_contain_text("The live tail has skipped")
    skipped = int(re.search(r"[\d,]+", notice.text_content())[0].replace(",", ""))
    expect(progress(ui)).to_have_text(f"{2001 - skipped:,} records · newest first")
    ui.screenshot("tail-skipped", full_page=False)


def newest_looks_past_aborted_records(ui):
    open_new_topic(ui, "aborted", 1)
    producer = Producer({**ui.cluster.client, "transactional.id": "writer"})
    producer.init_transactions(TIMEOUT_S)
    for end in producer.commit_transaction, producer.abort_transaction:
        producer.begin_transaction()
        for number in range(80):
            producer.produce("aborted", value=f"{end.__name__} {number}")
        assert producer.flush(TIMEOUT_S) == 0
        end(TIMEOUT_S)
    wait_until("the marker", lambda: ui.api.get("/topics/aborted/partitions")["items"][0]["end_offset"] == 162)
    ui.button("Read").click()
    committed = [f"commit_transaction {number}" for number in reversed(range(80))]
    expect(shown_values(ui)).to_have_text(committed[:50])
    ui.screenshot("newest")
    ui.button("Load older").click()
    expect(shown_values(ui)).to_have_text(committed)
    expect(ui.button("Load older")).to_have_count(0)


def read_long_headers(ui):
    open_new_topic(ui, "headers", 1)
    trace = "at some.Class.method\n" * 500 + "the cause"
    ui.produce("headers", [{"value": "v", "headers": [("trace", trace), *((f"h{it}", "v") for it in range(120))]}])
    ui.button("Read").click()
    ui.start("Show the record at offset 0 of partition 0")
    ui.button("Open header 1").click()
    viewer = ui.dialog.get_by_role("region", name="Header value").locator("pre")
    expect(viewer).to_be_in_viewport()
    assert viewer.text_content() == trace
    ui.screenshot("long-header")
    ui.button("Show more headers").click()
    expect(ui.rows("Headers")).to_have_count(121)
    ui.finish("Close")


def back_restores_a_search(ui):
    ui.go_to("Topics")
    ui.fill({"Search topics": "fas"})
    ui.main.get_by_label("Include internal").check()
    expect(ui.column("Topics", "Topic")).to_have_text(["fast"])
    for link in "fast", "Records":
        ui.main.get_by_role("link", name=link, exact=True).click()
    ui.fill({"Search for": "399"})
    ui.select("In", "Exact key")
    ui.button("Search").click()
    expect(ui.column("Records", "Key")).to_have_text(["399"])
    ui.go_to("Nodes")
    ui.page.go_back()
    expect(ui.main.get_by_label("Search for")).to_have_value("399")
    expect(ui.column("Records", "Key")).to_have_text(["399"])
    ui.page.go_back()
    ui.page.go_back()
    expect(ui.main.get_by_label("Search topics")).to_have_value("fas")
    expect(ui.main.get_by_label("Include internal")).to_be_checked()
    expect(ui.column("Topics", "Topic")).to_have_text(["fast"])


def own_reads_are_not_consumption(ui):
    """Only the console has read records so far."""
    ui.go_to("Overview")
    expect(ui.stat("Consumed")).to_have_text("0 B/s")
    assert not any(it["bytes_out_per_s"] for it in ui.api.get("/cluster/traffic")["items"])
    assert 'corelog_topic_records_out_total{topic="burst"} 0\n' in ui.api.metrics()


def test_records(corelog, tmp_path):
    with LocalCluster(corelog, tmp_path, f"{SMALL_BROKER} --set transaction.state.log.num.partitions=1") as cluster:
        operate(
            cluster,
            tail_has_a_burst,
            export_has_all_matches,
            search_during_a_tail,
            tail_resumes,
            first_page_has_all_partitions,
            tail_says_what_it_skips,
            newest_looks_past_aborted_records,
            read_long_headers,
            back_restores_a_search,
            own_reads_are_not_consumption,
        )
