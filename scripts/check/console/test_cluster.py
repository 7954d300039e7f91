"""Operates the topics, records, groups and nodes of a cluster through the console."""

import json
import re
import time
from urllib.parse import quote

import pytest
from check.api_client import TIMEOUT_S, wait_until
from check.console.tab import HOSTILE, HOSTILE_VALUES, SMALL_BROKER, consume, operate
from confluent_kafka import Producer
from local_cluster import LocalCluster
from playwright.sync_api import expect

pytestmark = pytest.mark.ci

# A terminal escape sequence and a right-to-left override, and the way in which the console must show them.
HIDDEN = "a\x1b[2Jb\u202ec"
HIDDEN_AS_SHOWN = r"a\u{1b}[2Jb\u{202e}c"
ORDERS = 300


def orders(numbers):
    return [
        {"key": f"order-{number}", "value": json.dumps({"order": number, "item": f"item-{number}."})}
        for number in numbers
    ]


def empty_cluster(ui):
    ui.open("/")
    expect(ui.stat("Nodes up")).to_have_text("3 of 3")
    expect(ui.main).to_contain_text("There are no topics yet")
    ui.view_in_both_themes("empty")
    ui.run_command()
    ui.go_to("Groups")
    expect(ui.main).to_contain_text("No groups")
    ui.go_to("ACLs")
    expect(ui.main).to_contain_text("ACLs are not enabled")


def create_topic(ui):
    ui.go_to("Topics")
    ui.start("Create topic")
    ui.button("Add config").click()
    expect(ui.dialog.get_by_label("Config name 1")).to_be_focused()
    ui.fill(
        {"Name": "orders", "Partitions": "3", "Replicas": "3", "Config name 1": "retention.ms", "Config value 1": "3d "}
    )
    assert "orders" in ui.run_command()
    ui.view_in_both_themes("create-topic")
    ui.finish("Create")
    ui.expect_title("orders")
    expect(ui.column("Partitions", "State")).to_have_text(["Healthy"] * 3)
    expect(ui.page.get_by_text("3 replicas, 3 nodes")).to_be_visible()
    expect(ui.rows("Settings").filter(has_text="retention.ms")).to_contain_text("259200000")

    ui.go_to("Topics")
    ui.start("Create topic")
    ui.fill({"Name": "orders"})
    with ui.failing_request(409, "/topics"):
        ui.button("Create").click()
    expect(ui.dialog.get_by_role("alert")).to_contain_text("Already exists")
    ui.finish("Cancel")


def produce_record(ui):
    ui.go_to("Topics", "orders", "Records")
    expect(ui.main).to_contain_text("No records")
    ui.start("Produce")
    ui.button("Add header").click()
    expect(ui.dialog.get_by_label("Header name 1")).to_be_focused()
    ui.fill({"Key": "first", "Value": "it's typed", "Header name 1": "source", "Header value 1": "the console"})
    ui.run_command(dry_run=False)
    ui.finish("Produce")
    expect(ui.column("Records", "Value")).to_have_text(["it's typed"] * 2)
    with ui.consumer_of("orders", "billing", "billing-1") as consumer:
        records = [(message.key(), message.value(), message.headers()) for message in consume(consumer, 2)]
    assert records == [(b"first", b"it's typed", [("source", b"the console")])] * 2, records


def search_and_export(ui):
    ui.produce("orders", orders(range(ORDERS - 3)))
    searches = [
        ("Value", "item-17.", ["order-17"]),
        ("Exact key", "order-2", ["order-2"]),
        ("Headers", "the console", ["first"] * 2),
        ("Key", "order-28", ["order-28", *(f"order-28{digit}" for digit in range(10))]),
    ]
    for scope, text, keys in searches:
        ui.fill({"Search for": text})
        ui.select("In", scope)
        ui.button("Search").click()
        expect(ui.main).to_contain_text(f"{ORDERS - 1} offsets searched")
        wait_until(f"the keys {keys}", lambda: sorted(ui.column("Records", "Key").all_text_contents()) == keys)
        printed = [json.loads(line) for line in ui.run_command(dry_run=False).splitlines()]
        assert sorted(record["key"] for record in printed) == keys, printed
    exported = ui.export()
    assert exported == sorted(printed, key=lambda record: (record["partition"], record["offset"])), (exported, printed)

    ui.fill({"Search for": "absent"})
    ui.button("Search").click()
    expect(ui.main).to_contain_text("No record matches")
    ui.fill({"Search for": ""})
    ui.select("Start at", "Time or offset")
    ui.fill({"Position": "7", "Partitions": "1"})
    ui.button("Read").click()
    expect(ui.column("Records", "Offset").first).to_have_text("7")
    expect(ui.column("Records", "Partition")).to_have_text(["1"] * 50)


def seek_by_local_time(ui):
    """The browser is 5:30 ahead of UTC. A time that is copied from the table must select its own record."""
    ui.api.call("POST", "/topics", {"name": "hours", "partitions": 1})
    first_ms = int(time.time() * 1000) - 9 * 3_600_000
    ui.produce("hours", [{"value": f"hour {hour}", "timestamp": first_ms + hour * 3_600_000} for hour in range(9)])
    ui.open("/topics/hours/records")
    expect(ui.rows("Records")).to_have_count(9)
    shown = (
        ui.column("Records", "Timestamp")
        .nth(ui.column("Records", "Value").all_text_contents().index("hour 1"))
        .text_content()
    )
    ui.select("Start at", "Time or offset")
    ui.fill({"Position": shown})
    ui.button("Read").click()
    expected = [f"hour {hour}" for hour in range(1, 9)]
    expect(ui.column("Records", "Value")).to_have_text(expected)
    assert [json.loads(line)["value"] for line in ui.run_command(dry_run=False).splitlines()] == expected
    for text, meaning in ("2027-01-04 14:00", "2027-01-04T08:30:00Z"), ("2027-01-04T14:00+01:00 ", "T13:00:00Z"):
        ui.fill({"Position": text})
        ui.button("Read").click()
        expect(ui.main.locator(".card-header")).to_contain_text(meaning)
        expect(ui.main.get_by_role("code")).to_contain_text(meaning)
    ui.screenshot("typed-time")
    ui.fill({"Position": "2027-02-30 14:00"})
    ui.button("Read").click()
    expect(ui.main.get_by_role("alert")).to_contain_text("from is invalid")
    ui.screenshot("impossible-date")
    ui.forget_failed_requests()
    ui.fill({"Position": "Earliest"})
    ui.button("Read").click()
    expect(ui.rows("Records")).to_have_count(9)
    ui.go_to("Topics")
    ui.api.call("DELETE", "/topics/hours")


def live_tail(ui):
    ui.go_to("Topics", "orders", "Records")
    ui.button("Live tail").click()
    expect(ui.main.get_by_text("Live", exact=True)).to_be_visible()
    ui.produce("orders", [{"key": "late", "value": "arrives live"}])
    expect(ui.column("Records", "Value")).to_have_text(["arrives live"])
    ui.button("Stop live tail").click()


def lag_rises_and_falls(ui):
    with ui.consumer_of("orders", "billing", "billing-1") as consumer:
        consume(consumer, ORDERS - 2)
        ui.go_to("Groups", "billing")
        expect(ui.stat("Lag")).to_have_text("0")
        expect(ui.column("Members", "Client id")).to_have_text(["billing-1"])
        ui.produce("orders", orders(range(ORDERS, 2 * ORDERS)))
        expect(ui.stat("Lag")).to_have_text(str(ORDERS))
        expect(ui.main.get_by_role("figure").filter(has_text="Lag in records")).to_contain_text(
            f"Lag in records {ORDERS}"
        )
        consume(consumer, ORDERS)
        expect(ui.stat("Lag")).to_have_text("0")

        ui.start("Reset offsets")
        ui.button("Preview").click()
        expect(ui.dialog.get_by_role("region", name="Preview").get_by_role("status")).to_contain_text(
            "running consumers"
        )
        expect(ui.button("Apply")).to_be_disabled()
        ui.finish("Cancel")


def reset_offsets(ui):
    wait_until("the consumer to leave", lambda: ui.api.get("/groups/billing")["members"] == 0)
    ui.start("Reset offsets")
    ui.select("Reset to", "Time, offset or shift")
    ui.fill({"Position": "2020-01-04 14:00"})
    ui.button("Preview").click()
    expect(ui.dialog.get_by_role("region", name="Preview")).to_contain_text("Target: 2020-01-04T08:30:00Z")
    expect(ui.dialog.get_by_role("code")).to_contain_text("--to 2020-01-04T08:30:00Z")
    ui.fill({"Position": "-10 "})
    expect(ui.button("Apply")).to_be_disabled()
    ui.button("Preview").click()
    expect(ui.column("New offsets", "Effect")).to_have_text(["Rereads 10"] * 3)
    planned = ui.column("New offsets", "New").all_text_contents()
    printed = ui.run_command()
    assert all(offset in printed.split() for offset in planned), (planned, printed)
    assert ui.api.get("/groups/billing")["lag"] == 0, "the preview has changed the offsets"
    ui.view_in_both_themes("reset-offsets")
    ui.finish("Apply")
    expect(ui.stat("Lag")).to_have_text("30")
    expect(ui.column("Offsets", "Committed")).to_have_text(planned)


def hostile_text(ui):
    ui.api.call("POST", "/topics", {"name": "hostile", "partitions": 1, "replicas": 3})
    values = [*HOSTILE_VALUES, HIDDEN]
    ui.produce(
        "hostile",
        [{"key": value, "value": value, "headers": [(value, value)]} for value in values] + [{"value": b"\xff\x00"}],
    )
    ui.go_to("Topics", "hostile", "Records")
    shown = [*HOSTILE_VALUES, HIDDEN_AS_SHOWN]
    expect(ui.column("Records", "Value")).to_have_text(["hex ff 00", *reversed(shown)])
    expect(ui.column("Records", "Key")).to_have_text(["null", *reversed(shown)])
    ui.screenshot("hostile-records")
    for offset, (value, text) in enumerate(zip(values, shown, strict=False)):
        ui.start(f"Show the record at offset {offset} of partition 0")
        for part in "Key", "Value":
            expect(ui.dialog.get_by_role("region", name=part)).to_contain_text(text)
        expect(ui.rows("Headers").get_by_role("cell")).to_have_text([text, text, "Open"])
        ui.check_not_injected()
        ui.button("Resend").click()
        expect(ui.dialog).to_contain_text("Resend the record")
        ui.run_command(dry_run=False)
        copy = ui.api.get("/topics/hostile/records?from=-1")["items"][0]
        assert (copy["key"], copy["value"], copy["headers"]) == (value, value, [{"key": value, "value": value}]), copy
        assert copy["offset"] > len(values), copy
        ui.finish("Cancel")

    with ui.consumer_of("hostile", HOSTILE, HOSTILE) as consumer:
        consume(consumer, 1)
        ui.go_to("Clients")
        expect(ui.main.get_by_text(HOSTILE, exact=True).first).to_be_visible()
        ui.check_not_injected()
        ui.go_to("Groups", HOSTILE)
        ui.expect_title(HOSTILE)
        expect(ui.column("Members", "Client id")).to_have_text([HOSTILE])
        ui.check_not_injected()
    wait_until("the consumer to leave", lambda: ui.api.get(f"/groups/{quote(HOSTILE, safe='')}")["members"] == 0)
    ui.page.reload()
    ui.start("Delete")
    assert HOSTILE in ui.run_command()
    ui.finish("Delete")
    expect(ui.column("Groups", "Group")).to_have_text(["billing"])


def keyboard_only(ui):
    """Creates a topic, produces a record and finds the topic again, without the mouse."""
    keyboard, link = ui.page.keyboard, lambda name: ui.page.get_by_role("link", name=name, exact=True).first

    def activate(target):
        ui.tab_to(target)
        keyboard.press("Enter")

    ui.open("/")
    ui.page.reload()
    activate(link("Topics"))
    activate(ui.button("Create topic"))
    expect(ui.dialog.get_by_label("Name")).to_be_focused()
    keyboard.press("Escape")
    expect(ui.main.get_by_role("button", name="Create topic")).to_be_focused()
    keyboard.press("Enter")
    expect(ui.dialog.get_by_label("Name")).to_be_focused()
    keyboard.type("typed\n")
    ui.expect_title("typed")
    activate(link("Records"))
    activate(ui.button("Produce"))
    expect(ui.dialog.get_by_label("Key")).to_be_focused()
    keyboard.press("Tab")
    keyboard.type("no mouse")
    expect(ui.button("Produce")).to_be_enabled()
    activate(ui.button("Produce"))
    expect(ui.dialog).to_be_hidden()
    activate(ui.main.get_by_role("button", name="Show the record at offset 0"))
    expect(ui.dialog.get_by_role("region", name="Value")).to_contain_text("no mouse")
    keyboard.press("Escape")
    expect(ui.main.get_by_role("button", name="Show the record at offset 0")).to_be_focused()
    activate(ui.main.get_by_role("link", name="Topics"))
    ui.expect_title("Topics")
    keyboard.type("/typ")
    expect(ui.column("Topics", "Topic")).to_have_text(["typed"])


def alter_and_delete_topic(ui):
    ui.go_to("Topics", "typed")
    ui.start("Alter")
    ui.button("Add config").click()
    expect(ui.dialog.get_by_label("Config name 1")).to_be_focused()
    ui.fill({"Partitions": "5", "Config name 1": "retention.ms", "Config value 1": "1h"})
    ui.button("Preview").click()
    expect(ui.column("Changes", "Setting")).to_have_text(["partitions", "retention.ms"])
    expect(ui.dialog.get_by_text("This can delete records")).to_be_in_viewport(ratio=1)
    assert "retention.ms" in ui.run_command()
    ui.finish("Apply")
    expect(ui.rows("Partitions")).to_have_count(5)
    expect(ui.rows("Settings").filter(has_text="retention.ms")).to_contain_text("3600000")

    ui.start("Delete")
    expect(ui.button("Delete")).to_be_disabled()
    ui.fill({"Type the name of the topic to confirm": "typed"})
    assert "typed" in ui.run_command()
    ui.finish("Delete")
    expect(ui.column("Topics", "Topic")).to_have_text(["hostile", "orders"])


def every_page_in_both_themes(ui):
    pages = {
        "overview": ("/", "Worst lag", "billing"),
        "nodes": ("/nodes", "Nodes", "Node 2"),
        "node": ("/nodes/1", "Directories", "node1"),
        "topics": ("/topics", "Topics", "orders"),
        "topic": ("/topics/orders", "Placement", "Node 2"),
        "records": ("/topics/orders/records", "Records", "order-5"),
        "groups": ("/groups", "Groups", "billing"),
        "group": ("/groups/billing", "Offsets", "orders"),
        "clients": ("/clients", "Clients", "checkout"),
    }
    connected = Producer({**ui.cluster.client, "client.id": "checkout"})
    connected.list_topics(timeout=TIMEOUT_S)
    for name, (route, table, text) in pages.items():
        ui.open(route)
        expect(ui.page.get_by_role("table", name=table, exact=True)).to_contain_text(text)
        ui.view_in_both_themes(name)
        ui.sort_by_every_column()
    ui.page.get_by_role("button", name="Switch to the dark theme").click()
    ui.expect_theme("dark")
    ui.page.reload()
    ui.expect_theme("dark")
    ui.page.get_by_role("button", name="Switch to the light theme").click()
    ui.expect_theme("light")


def node_shows_flags_and_memory(ui):
    ui.go_to("Nodes", "Node 2")
    for flag, value in {"--memory": "256MiB", "--journal": "64MiB", "--spin-us": "0"}.items():
        expect(ui.stat(flag)).to_have_text(value)
    expect(ui.stat("Memory")).to_have_text(re.compile(r"^[1-9][\d.]*\sMiB$"))
    expect(ui.stat("Memory").locator("+ dd")).to_have_text("Of 256 MiB")
    ui.screenshot("node-flags")


def drain_and_undrain(ui):
    ui.go_to("Nodes", "Node 1")
    expect(ui.stat("Leaders")).to_have_text(re.compile("^[1-9]"))
    ui.start("Drain")
    expect(ui.dialog.get_by_role("region", name="Preview")).to_contain_text("Leader changes")
    ui.run_command()
    ui.finish("Drain")
    expect(ui.main.get_by_role("region", name="Operations")).to_contain_text(re.compile(r"Drain of node 1\s*Done"))
    expect(ui.stat("Leaders")).to_have_text("0")
    expect(ui.main.get_by_role("link", name="Drained")).to_be_visible()
    ui.view_in_both_themes("drained")
    ui.start("Undrain")
    ui.run_command()
    ui.finish("Undrain")
    expect(ui.main.get_by_text("Up", exact=True)).to_be_visible()
    assert not ui.api.get("/nodes/1")["is_drained"]


def preview_operations(ui):
    ui.go_to("Nodes")
    ui.start("Rebalance")
    ui.fill({"Throttle": "5MB/s "})
    expect(ui.dialog.locator("[aria-busy=true]")).to_have_count(0)
    ui.button("Preview").click()
    expect(ui.dialog.get_by_role("region", name="Preview")).to_contain_text(re.compile(r"Throttle\s*5 MiB/s"))
    ui.screenshot("rebalance")
    ui.run_command()
    ui.finish("Cancel")
    ui.go_to("Topics", "orders")
    ui.start("Change replicas")
    ui.fill({"Replicas": "2"})
    ui.button("Preview").click()
    expect(ui.dialog.get_by_role("region", name="Preview")).to_contain_text(re.compile(r"Partitions to move\s*3"))
    ui.run_command()
    ui.finish("Cancel")
    assert ui.api.get("/topics/orders")["replicas"] == 3, "the preview has changed the topic"


def kill_node_and_explain(ui):
    # The loss of the controller would also fail some requests, and each would be an error in the browser.
    victim = 1 if ui.api.get("/cluster")["controller"] == 2 else 2
    # An explanation would observe the lagging group for six seconds.
    ui.api.call("DELETE", "/groups/billing")
    ui.go_to("Overview")
    expect(ui.page.get_by_text("Cluster healthy")).to_be_visible()
    ui.cluster.kill(victim)
    expect(ui.stat("Nodes up")).to_have_text("2 of 3")
    state = ui.rows("Disks").filter(has_text=f"Node {victim}").get_by_role("link", name="Down")
    expect(state).to_be_visible()
    ui.view_in_both_themes("node-down")
    state.click()
    ui.expect_title(f"Node {victim}")
    finding = ui.main.get_by_role("article").first
    expect(finding.get_by_role("heading", level=2)).to_contain_text(re.compile(rf"(node|broker) {victim}\b", re.I))
    expect(finding).to_contain_text("Next step")
    ui.view_in_both_themes("explain")
    assert re.search(rf"(node|broker) {victim}\b", ui.run_command(dry_run=False), re.I)
    ui.go_to("Topics")
    ui.rows("Topics").filter(has_text="orders").get_by_role("link", name="3 under-replicated").click()
    ui.expect_title("Topic orders")
    expect(ui.main.get_by_role("article").first).to_contain_text(re.compile(rf"(node|broker) {victim}\b", re.I))


def test_cluster(corelog, tmp_path):
    with LocalCluster(corelog, tmp_path, SMALL_BROKER, size=3) as cluster:
        operate(
            cluster,
            empty_cluster,
            create_topic,
            produce_record,
            search_and_export,
            seek_by_local_time,
            live_tail,
            lag_rises_and_falls,
            reset_offsets,
            hostile_text,
            keyboard_only,
            alter_and_delete_topic,
            every_page_in_both_themes,
            node_shows_flags_and_memory,
            drain_and_undrain,
            preview_operations,
            kill_node_and_explain,
        )
