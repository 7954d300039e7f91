"""Checks the web console in Chromium. Run it through console.sh."""

import argparse
import base64
import contextlib
import json
import os
import pty
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.schema_registry import Schema, SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroDeserializer
from confluent_kafka.schema_registry.json_schema import JSONDeserializer
from confluent_kafka.schema_registry.protobuf import ProtobufDeserializer
from confluent_kafka.serialization import MessageField, SerializationContext
from google.protobuf import descriptor_pb2, json_format, message_factory
from playwright.sync_api import expect
from web_lab import (
    AUTHORIZER,
    BROKER,
    PORT,
    ROOT,
    TIMEOUT_S,
    Api,
    WebBroker,
    check_no_panic,
    chromium,
    new_context,
    quote,
    wait_until,
)

CLIENT = {"bootstrap.servers": f"127.0.0.1:{PORT}", "log_level": 2}
PASSWORDS = {"admin": "Admin-Secret-1", "ada": "Ada-Secret-2"}
# Attacks the page, a URL and a shell. The directory of the commands must stay empty.
HOSTILE = """-<img id=injected src=x onerror="window.injected=1">'$(touch injected)'`touch injected` /../?#%41"""
HOSTILE_VALUES = [
    HOSTILE,
    "</td><script id=injected>window.injected=1</script>",
    "<svg id=injected onload=window.injected=1>",
]
# A terminal escape sequence and a right-to-left override, and the way in which the console must show them.
HIDDEN, HIDDEN_AS_SHOWN = "a\x1b[2Jb\u202ec", r"a\u{1b}[2Jb\u{202e}c"
ORDERS = 300
SMALL_BROKER = ["--memory", "256MiB", "--journal", "64MiB", "--network-cores", "none"]

BRIGHTNESS = """element => ['color', 'backgroundColor'].map(property => {
  const canvas = new OffscreenCanvas(1, 1).getContext('2d');
  canvas.fillStyle = getComputedStyle(element)[property];
  canvas.fillRect(0, 0, 1, 1);
  return canvas.getImageData(0, 0, 1, 1).data.slice(0, 3).reduce((sum, part) => sum + part) / 765;
})"""
GREEN_TEXTS = """elements => elements.filter(element => {
  const style = getComputedStyle(element);
  return style.getPropertyValue('--tone') === style.getPropertyValue('--ok');
}).map(element => element.textContent.trim())"""


class Console:
    """One browser tab, which records its errors."""

    def __init__(self, browser, api, options, environment, **profile):
        self.api, self.keep, self.environment, self.errors = api, options.keep, environment, []
        self.page = new_context(
            browser, options.files, color_scheme="light", timezone_id="Asia/Kolkata", **profile
        ).new_page()
        self.main, self.dialog = self.page.get_by_role("main"), self.page.get_by_role("dialog")
        self.page.on("console", self.on_message)
        self.page.on("pageerror", lambda error: self.errors.append(f"page error: {error}"))
        self.page.on("dialog", lambda alert: (self.errors.append(f"alert: {alert.message}"), alert.dismiss()))
        self.page.on("request", self.on_request)

    def on_message(self, message):
        if message.type in ("error", "warning"):
            self.errors.append(f"{message.text} at {message.location['url']}")

    def on_request(self, request):
        if not request.url.removeprefix("blob:").startswith(self.api.origin):
            self.errors.append(f"request to another origin: {request.url}")

    def run(self, *steps):
        for step in steps:
            began = time.monotonic()
            try:
                step(self)
                self.check_not_injected()
                assert not self.errors, "errors in the browser"
            except Exception:
                print(
                    f"{step.__name__} failed at {self.page.url}", *self.errors, self.page.inner_text("body"), sep="\n"
                )
                self.screenshot("failure")
                raise
            print(f"ok {step.__name__} ({time.monotonic() - began:.1f} s)")
        self.page.context.close()

    def check_not_injected(self):
        assert self.page.evaluate("!window.injected && !document.getElementById('injected')"), "text has become markup"

    @contextlib.contextmanager
    def failing_request(self, status, path):
        """Expects the line that Chromium logs for a failed request, exactly once."""
        pattern = f"Failed to load resource: .* status of {status} .* at {self.api.origin}/api/v1{re.escape(path)}"
        find = lambda: next((error for error in self.errors if re.fullmatch(pattern, error)), None)
        yield
        self.errors.remove(wait_until(f"status {status} of {path}", lambda: self.page.wait_for_timeout(1) or find()))

    def screenshot(self, name):
        if self.keep:
            self.page.screenshot(path=self.keep / f"{name}.png", full_page=not self.dialog.count())

    def open(self, route):
        self.page.goto(f"{self.api.origin}/#{route}")

    def go_to(self, section, *links):
        self.page.get_by_role("navigation", name="Main").get_by_role("link", name=section).click()
        self.expect_title(section)
        for name in links:
            self.main.get_by_role("link", name=name, exact=True).first.click()

    def expect_title(self, title):
        expect(self.page.get_by_role("heading", level=1)).to_have_text(title)

    def scope(self):
        return self.dialog if self.dialog.count() else self.main

    def button(self, name):
        return self.scope().get_by_role("button", name=name, exact=True)

    def start(self, action, within=None):
        """Opens the dialog of an action."""
        (within or self.main).get_by_role("button", name=action, exact=True).click()
        expect(self.dialog).to_be_visible()

    def finish(self, action):
        self.button(action).click()
        expect(self.dialog).to_be_hidden()

    def fill(self, fields):
        for label, value in fields.items():
            self.scope().get_by_label(label, exact=True).fill(value)

    def select(self, label, option):
        self.scope().get_by_label(label, exact=True).select_option(label=option)

    def rows(self, table):
        return self.page.get_by_role("table", name=table, exact=True).locator("tbody tr")

    def column(self, table, title):
        """Returns the cells under a column heading."""
        headings = self.page.get_by_role("table", name=table, exact=True).get_by_role("columnheader")
        expect(headings.first).to_be_visible()
        return self.rows(table).locator(f"td:nth-child({headings.all_text_contents().index(title) + 1})")

    def heading(self, table, title):
        element = self.page.get_by_role("table", name=table, exact=True)
        return element.get_by_role("columnheader", name=title, exact=True)

    def sort(self, table, title, direction):
        """Clicks a column heading, which must result in `direction`."""
        self.heading(table, title).get_by_role("button").click()
        expect(self.heading(table, title)).to_have_attribute("aria-sort", direction)

    def sort_by_every_column(self):
        """Takes each column of the page through both directions, and back to the original order."""
        for heading in self.main.locator("th:not(.row-actions)").all():
            for sorted_columns in 1, 1, 0:
                heading.get_by_role("button").dispatch_event("click")
                expect(heading.and_(self.page.locator("[aria-sort]"))).to_have_count(sorted_columns)

    def green_states(self):
        """Returns the texts of the badges and verdicts that have the color of health."""
        return self.page.locator(".badge, .health").evaluate_all(GREEN_TEXTS)

    def forget_failed_requests(self):
        self.errors[:] = [it for it in self.errors if not it.startswith("Failed to load resource")]

    def stat(self, label):
        return self.main.get_by_role("term").filter(has_text=re.compile(f"^{label}$")).locator("+ dd")

    def run_command(self, dry_run=True, stdin=""):
        """Runs the last command on the page or in the dialog in a shell, and returns its output."""
        line = (
            self.scope()
            .get_by_role("button", name="Copy command")
            .last.locator("..")
            .get_by_role("code")
            .text_content()
        )
        assert re.match(r"corelog |printf .* \| corelog ", line), line
        function = f'corelog() {{ "$BROKER" "${{@:1:2}}" {"--dry-run" if dry_run else ""} "${{@:3}}"; }}'
        with tempfile.TemporaryDirectory() as folder:
            environment = {**os.environ, "XDG_CONFIG_HOME": folder, **self.environment}
            done = subprocess.run(
                ["bash", "-c", f"{function}; {line}"],
                cwd=folder,
                env=environment,
                input=stdin,
                text=True,
                capture_output=True,
                timeout=TIMEOUT_S,
            )
            assert not os.listdir(folder), f"the shell has executed a part of a name in: {line}"
        # These commands exit with status 3 if they find a problem.
        is_check = line.startswith(("corelog explain", "corelog mirror status"))
        assert done.returncode == 0 or done.returncode == 3 and is_check, f"{line}\n{done}"
        return done.stdout

    def tab_to(self, target):
        expect(target).to_be_visible()
        for _ in range(60):
            if target.evaluate("it => it === document.activeElement"):
                is_marked = (
                    "it => { const style = getComputedStyle(it); "
                    "return style.outlineStyle + style.boxShadow !== 'nonenone' }"
                )
                assert target.evaluate(is_marked), f"the focus on {target} is invisible"
                return
            self.page.keyboard.press("Tab")
        raise AssertionError(f"the Tab key does not reach {target}")

    def view_in_both_themes(self, name):
        """Checks the colors of the current page, once it has loaded, under both settings of the system."""
        expect(self.page.locator("[aria-busy=true]")).to_have_count(0)
        for theme in "dark", "light":
            self.page.emulate_media(color_scheme=theme)
            self.expect_theme(theme)
            self.screenshot(f"{name}-{theme}")

    def expect_theme(self, theme):
        expect(self.page.get_by_label(f"Switch to the {'light' if theme == 'dark' else 'dark'} theme")).to_be_attached()
        text, background = self.page.locator("body").evaluate(BRIGHTNESS)
        assert (text - background) * (1 if theme == "dark" else -1) > 0.6, (
            f"{theme}: text {text}, background {background}"
        )


def produce(topic, records):
    """Writes records, which are keyword arguments of Producer.produce."""
    producer, errors = Producer(CLIENT), []
    for record in records:
        producer.produce(topic, **record, on_delivery=lambda error, _: error and errors.append(error))
    assert producer.flush(TIMEOUT_S) == 0 and not errors, errors


def orders(numbers):
    return [
        {"key": f"order-{number}", "value": json.dumps({"order": number, "item": f"item-{number}."})}
        for number in numbers
    ]


def consumer_of(topic, group, client_id):
    settings = {"group.id": group, "client.id": client_id, "auto.offset.reset": "earliest", "enable.auto.commit": False}
    consumer = Consumer({**CLIENT, **settings})
    consumer.subscribe([topic])
    return contextlib.closing(consumer)


def consume(consumer, count):
    """Reads and commits `count` records, and returns them."""
    messages = consumer.consume(count, TIMEOUT_S)
    assert len(messages) == count and not any(message.error() for message in messages), (
        f"got {len(messages)} of {count} records"
    )
    consumer.commit(asynchronous=False)
    return messages


def cluster(*arguments):
    subprocess.run([ROOT / "scripts/cluster.sh", *map(str, arguments)], check=True)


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
        {"Name": "orders", "Partitions": "3", "Replicas": "3", "Config name 1": "retention.ms", "Config value 1": "3d"}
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
    with consumer_of("orders", "billing", "billing-1") as consumer:
        records = [(message.key(), message.value(), message.headers()) for message in consume(consumer, 2)]
    assert records == [(b"first", b"it's typed", [("source", b"the console")])] * 2, records


def search_and_export(ui):
    produce("orders", orders(range(ORDERS - 3)))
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
    with ui.page.expect_download() as download:
        ui.button("Export").click()
    exported = [json.loads(line) for line in download.value.path().read_text().splitlines()]
    assert exported == sorted(printed, key=lambda record: (record["partition"], record["offset"])), (exported, printed)

    ui.fill({"Search for": "absent"})
    ui.button("Search").click()
    expect(ui.main).to_contain_text("No record matches")
    ui.fill({"Search for": ""})
    ui.select("Start at", "Offset")
    ui.fill({"Offset": "7", "Partitions": "1"})
    ui.button("Read").click()
    expect(ui.column("Records", "Offset").first).to_have_text("7")
    expect(ui.column("Records", "Partition")).to_have_text(["1"] * 50)


def seek_by_local_time(ui):
    """The browser is 5:30 ahead of UTC. A time that is copied from the table must select its own record."""
    ui.api.call("POST", "/topics", {"name": "hours", "partitions": 1})
    first_ms = int(time.time() * 1000) - 9 * 3_600_000
    produce("hours", [{"value": f"hour {hour}", "timestamp": first_ms + hour * 3_600_000} for hour in range(9)])
    ui.open("/topics/hours/records")
    expect(ui.rows("Records")).to_have_count(9)
    shown = (
        ui.column("Records", "Timestamp")
        .nth(ui.column("Records", "Value").all_text_contents().index("hour 1"))
        .text_content()
    )
    ui.select("Start at", "Time")
    ui.fill({"Time": shown})
    ui.button("Read").click()
    expected = [f"hour {hour}" for hour in range(1, 9)]
    expect(ui.column("Records", "Value")).to_have_text(expected)
    assert [json.loads(line)["value"] for line in ui.run_command(dry_run=False).splitlines()] == expected
    ui.go_to("Topics")
    ui.api.call("DELETE", "/topics/hours")


def live_tail(ui):
    ui.go_to("Topics", "orders", "Records")
    ui.button("Live tail").click()
    expect(ui.main.get_by_text("Live", exact=True)).to_be_visible()
    produce("orders", [{"key": "late", "value": "arrives live"}])
    expect(ui.column("Records", "Value")).to_have_text(["arrives live"])
    ui.button("Stop live tail").click()


def lag_rises_and_falls(ui):
    with consumer_of("orders", "billing", "billing-1") as consumer:
        consume(consumer, ORDERS - 2)
        ui.go_to("Groups", "billing")
        expect(ui.stat("Lag")).to_have_text("0")
        expect(ui.column("Members", "Client id")).to_have_text(["billing-1"])
        produce("orders", orders(range(ORDERS, 2 * ORDERS)))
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
    ui.select("Reset to", "Shift")
    ui.fill({"Shift": "-10"})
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
    produce(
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
        expect(ui.rows("Headers").get_by_role("cell")).to_have_text([text, text])
        ui.check_not_injected()
        ui.button("Resend").click()
        expect(ui.dialog).to_contain_text("Resend the record")
        ui.run_command(dry_run=False)
        copy = ui.api.get("/topics/hostile/records?from=-1")["items"][0]
        assert (copy["key"], copy["value"], copy["headers"]) == (value, value, [{"key": value, "value": value}]), copy
        assert copy["offset"] > len(values), copy
        ui.finish("Cancel")

    with consumer_of("hostile", HOSTILE, HOSTILE) as consumer:
        consume(consumer, 1)
        ui.go_to("Clients")
        expect(ui.main.get_by_text(HOSTILE, exact=True).first).to_be_visible()
        ui.check_not_injected()
        ui.go_to("Groups", HOSTILE)
        ui.expect_title(HOSTILE)
        expect(ui.column("Members", "Client id")).to_have_text([HOSTILE])
        ui.check_not_injected()
    wait_until("the consumer to leave", lambda: ui.api.get(f"/groups/{quote(HOSTILE)}")["members"] == 0)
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
    expect(ui.dialog).to_contain_text("This can delete records")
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
        "node": ("/nodes/1", "Directories", "data0"),
        "topics": ("/topics", "Topics", "orders"),
        "topic": ("/topics/orders", "Placement", "Node 2"),
        "records": ("/topics/orders/records", "Records", "order-5"),
        "groups": ("/groups", "Groups", "billing"),
        "group": ("/groups/billing", "Offsets", "orders"),
        "clients": ("/clients", "Clients", "checkout"),
    }
    connected = Producer({**CLIENT, "client.id": "checkout"})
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
    ui.fill({"Throttle in MiB/s": "5"})
    expect(ui.dialog.locator("[aria-busy=true]")).to_have_count(0)
    ui.button("Preview").click()
    expect(ui.dialog.get_by_role("region", name="Preview")).to_contain_text("Partitions to move")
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
    cluster("kill", victim)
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


def run_on_cluster(browser, options, nodes, *steps):
    with tempfile.TemporaryDirectory(prefix="corelog-console-") as folder:
        settings = "group.initial.rebalance.delay.ms=0;offsets.topic.num.partitions=3"
        os.environ.update(CLUSTER_DIR=folder, CLUSTER_FLAGS=" ".join(SMALL_BROKER), CLUSTER_SET=settings)
        try:
            cluster("start", nodes)
            Console(browser, Api(PORT + 2), options, {"CORELOG_BOOTSTRAP": CLIENT["bootstrap.servers"]}).run(*steps)
        finally:
            try:
                for log in Path(folder).glob("*/log"):
                    check_no_panic(log)
            finally:
                cluster("wipe")


def check_cluster(browser, options):
    run_on_cluster(
        browser,
        options,
        3,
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


def expect_first_topics(ui, *names):
    for index, name in enumerate(names):
        expect(ui.column("Topics", "Topic").nth(index)).to_have_text(name)


def sort_all_pages(ui):
    """The largest topic is on the second page. As text, its 1.4 MiB would be less than the 879 KiB of the next."""
    size = "Size of all replicas"
    for number in range(1, 56):
        ui.api.call("POST", "/topics", {"name": f"t{number}", "partitions": 1})
    for topic, records in {"t9": 15, "t10": 9, "t55": 2}.items():
        produce(topic, [{"value": os.urandom(100_000)}] * records)
    ui.open("/topics")
    expect_first_topics(ui, "t1", "t10", "t11")
    ui.tab_to(ui.heading("Topics", size).get_by_role("button"))
    ui.page.keyboard.press("Enter")
    expect_first_topics(ui, "t9", "t10", "t55")
    expect(ui.heading("Topics", size).get_by_role("button")).to_be_focused()
    ui.view_in_both_themes("sorted")
    produce("t55", [{"value": os.urandom(100_000)}] * 20)
    expect_first_topics(ui, "t55", "t9", "t10")
    ui.page.reload()
    expect_first_topics(ui, "t55", "t9", "t10")
    ui.sort("Topics", size, "ascending")
    ui.button("Next").click()
    expect(ui.main).to_contain_text("51–55 of 55")
    expect(ui.column("Topics", "Topic")).to_contain_text(["t10", "t9", "t55"])
    ui.sort("Topics", "Topic", "ascending")
    expect_first_topics(ui, "t1", "t2", "t3")


def sort_a_list_of_many_requests(ui):
    """Smaller responses stand in for a longer list."""

    def limit_responses(rows):
        ui.page.unroute_all(behavior="wait")
        shorten = lambda route: route.continue_(url=route.request.url.replace("limit=500", f"limit={rows}"))
        ui.page.route(re.compile(r"/api/v1/topics\?"), shorten)
        ui.page.reload()

    ui.sort("Topics", "Size of all replicas", "descending")
    limit_responses(5)
    expect_first_topics(ui, "t10")
    expect(ui.main).to_contain_text("The order covers only 50 rows")
    ui.screenshot("partly-sorted")
    limit_responses(20)
    expect_first_topics(ui, "t55", "t9", "t10")
    expect(ui.main).not_to_contain_text("The order covers only")


def count_records(ui):
    ui.go_to("Topics", "t9")
    expect(ui.stat("Records")).to_have_text("15")
    trim = [BROKER, "topic", "trim", "t9", "--to", "4", "--yes", "-b", CLIENT["bootstrap.servers"]]
    subprocess.run(trim, check=True, capture_output=True, timeout=TIMEOUT_S)
    expect(ui.stat("Records")).to_have_text("11")


def edit_listed_config(ui):
    row = ui.rows("Settings").filter(has_text="retention.ms")
    ui.start("Edit retention.ms")
    expect(ui.dialog.get_by_label("Value")).to_have_value("604800000")
    expect(ui.dialog.get_by_label("Value")).to_be_focused()
    expect(ui.button("Apply")).to_be_disabled()
    ui.page.keyboard.type("2d\n")
    expect(ui.dialog).to_contain_text("This can delete records: up to 11 records")
    assert "172800000" in ui.run_command()
    ui.view_in_both_themes("edit-config")
    ui.finish("Apply")
    expect(row).to_contain_text(re.compile(r"172800000 \(2 d\)\s*topic"))
    ui.start("Edit retention.ms")
    ui.dialog.get_by_label("Use the cluster's default").check()
    ui.button("Preview").click()
    ui.finish("Apply")
    expect(row).to_contain_text(re.compile(r"604800000 \(7 d\)\s*default"))


def check_tables(browser, options):
    with WebBroker(*SMALL_BROKER) as broker:
        steps = sort_all_pages, sort_a_list_of_many_requests, count_records, edit_listed_config
        Console(browser, broker.api, options, {"CORELOG_BOOTSTRAP": CLIENT["bootstrap.servers"]}).run(*steps)


def lose_a_leader(ui):
    """The only replica of one partition is down, while the quorum and the coordinators remain."""
    for topic, replicas in {"single": 1, "orders": 3}.items():
        ui.api.call("POST", "/topics", {"name": topic, "partitions": 3, "replicas": replicas})
        produce(topic, [{"value": "record", "partition": number % 3} for number in range(ORDERS)])
    body = {"changes": [{"topic": "single", "partition": index, "old": None, "new": 0} for index in range(3)]}
    wait_until("the group", lambda: ui.api.call("PATCH", "/groups/billing/offsets", body) or True)
    ui.open("/topics/single")
    expect(ui.stat("Records")).to_have_text("300")
    expect(ui.column("Groups", "Lag")).to_have_text(["300"])
    assert "Healthy" in ui.green_states()
    cluster("kill", 2)
    expect(ui.stat("Records")).to_have_text("–")
    expect(ui.column("Groups", "Lag")).to_have_text(["≥ 200"])
    for direction in "descending", "ascending":
        ui.sort("Partitions", "End offset", direction)
        expect(ui.column("Partitions", "End offset")).to_have_text(["100", "100", "–"])
    ui.screenshot("partial-topic")
    for section, table in {"Overview": "Worst lag", "Groups": "Groups"}.items():
        ui.go_to(section)
        expect(ui.column(table, "State")).to_have_text(["Empty, lag unknown"])
        expect(ui.column(table, "Lag")).to_have_text(["≥ 200"])
    ui.go_to("Groups", "billing")
    expect(ui.stat("Lag")).to_have_text("≥ 200")
    expect(ui.main.get_by_role("figure").filter(has_text="Lag in records")).to_contain_text("Lag in records –")
    expect(ui.rows("Offsets")).to_have_count(3)
    ui.screenshot("partial-group")
    cluster("restart", 2)
    cluster("in-sync", 2)
    expect(ui.stat("Lag")).to_have_text("300")
    ui.forget_failed_requests()


def lose_the_quorum(ui):
    """Kills nodes 1 and 2 at once, so that the metadata keeps them as leaders and in every ISR."""
    for pid in [subprocess.check_output([ROOT / "scripts/cluster.sh", "pid", node]) for node in "12"]:
        os.kill(int(pid), signal.SIGKILL)

    def visit(name, route, *expectations):
        ui.open(route)
        expect(ui.main).to_contain_text("No controller is active, so the state of the partitions is unknown")
        for locate, text in expectations:
            expect(locate()).to_have_text(text)
        expect(ui.page.locator("[aria-busy=true]")).to_have_count(0)
        ui.screenshot(f"outage-{name}")
        assert set(ui.green_states()) <= {"Up"}, ui.green_states()

    def column(table, title, *texts):
        return lambda: ui.column(table, title), list(texts)

    def stat(label, text):
        return lambda: ui.stat(label), text

    unknown, partial = "–", re.compile(r"^(–|≥ [1-9].*)$")
    visit("topic", "/topics/orders", stat("Records", unknown), stat("Produced", unknown), stat("Skew", unknown))
    visit("overview", "/", stat("Nodes up", "1 of 3"), stat("Produced", partial))
    expect(ui.main).not_to_contain_text("No group is behind")
    sizes = column("Topics", "Size of all replicas", partial, partial)
    visit("topics", "/topics", column("Topics", "State", "Unknown", "Unknown"), sizes)
    ui.main.get_by_label("Only unhealthy").check()
    expect(ui.main).to_contain_text("The unhealthy topics are unknown")
    visit("groups", "/groups")
    expect(ui.main).not_to_contain_text("No groups")
    visit("group", "/groups/billing")
    expect(ui.main.get_by_role("figure").filter(has_text="Lag in records")).to_contain_text("Lag in records –")
    visit("node", "/nodes/1", stat("Leaders", unknown))
    visit("running-node", "/nodes/0", stat("Leaders", unknown))
    for page in "topics/orders/records", "schemas", "mirrors", "clients", "acls", "users", "explain":
        visit(page.split("/")[-1], f"/{page}")
    visit("nodes", "/nodes", column("Nodes", "State", "Up", "Down", "Down"))
    for direction in "descending", "ascending":
        ui.sort("Nodes", "In", direction)
        expect(ui.column("Nodes", "Node")).to_have_text(["Node 0", "Node 1", "Node 2"])
    ui.sort("Nodes", "State", "ascending")
    expect(ui.column("Nodes", "State")).to_have_text(["Down", "Down", "Up"])
    ui.forget_failed_requests()


def lose_the_console_node(ui):
    """The page keeps its data, but nothing on it stays green."""
    assert ui.green_states() == ["Up"]
    cluster("pause", 0)
    expect(ui.main).to_contain_text("This data is stale. The node has not responded")
    assert ui.green_states() == []
    ui.screenshot("stale")
    cluster("resume", 0)
    ui.open("/nodes/0")
    wait_until("the node to be up", lambda: ui.green_states() == ["Up"])
    cluster("kill", 0)
    expect(ui.main).to_contain_text("Connection lost")
    expect(ui.main.get_by_text("State unknown")).to_be_visible()
    assert ui.green_states() == []
    ui.screenshot("connection-lost")
    ui.page.goto("about:blank")
    ui.forget_failed_requests()


def check_outage(browser, options):
    run_on_cluster(browser, options, 3, lose_a_leader, lose_the_quorum, lose_the_console_node)


def start_decommission(ui, throttle):
    ui.start("Decommission")
    ui.fill({"Throttle in MiB/s": throttle})
    expect(ui.button("Decommission")).to_be_disabled()
    ui.button("Preview").click()
    expect(ui.dialog.get_by_role("region", name="Preview")).to_contain_text(re.compile(r"Partitions to move\s*[1-9]"))
    ui.run_command()
    ui.finish("Decommission")


def cancel_decommission(ui):
    ui.api.call("POST", "/topics", {"name": "large", "partitions": 4, "replicas": 3})
    produce("large", [{"value": os.urandom(500_000), "partition": number % 4} for number in range(80)])
    ui.open("/nodes/3")
    start_decommission(ui, "0.01")
    operations = ui.main.get_by_role("region", name="Operations")
    expect(operations.get_by_role("progressbar")).to_be_visible()
    ui.view_in_both_themes("decommission")
    ui.start("Cancel operation")
    ui.run_command()
    ui.finish("Stop the operation")
    expect(operations).to_contain_text("Cancelled")
    expect(ui.main.get_by_text("Up", exact=True)).to_be_visible()


def decommission(ui):
    start_decommission(ui, "0")
    expect(ui.main.get_by_role("region", name="Operations")).to_contain_text(
        re.compile(r"Decommission of node 3\s*Done")
    )
    expect(ui.main).to_contain_text("Node 3 is not in the cluster")
    ui.view_in_both_themes("decommissioned")
    ui.go_to("Overview")
    # The page learns from failed requests that the node has left.
    expected = r"Failed to load resource: .*/(nodes/3(/configs\?.*)?|traffic\?node=3&.*)$"
    ui.errors = [it for it in ui.errors if not re.match(expected, it)]
    expect(ui.stat("Nodes up")).to_have_text("3 of 3")
    expect(ui.page.get_by_text("Cluster healthy")).to_be_visible()
    with consumer_of("large", "audit", "audit-1") as consumer:
        consume(consumer, 80)


def check_decommission(browser, options):
    run_on_cluster(browser, options, 4, cancel_decommission, decommission)


def check_durability(browser, options):
    """A topic that was relaxed at level 2 is set again after the upgrade."""

    def before_upgrade(ui):
        ui.api.call("POST", "/topics", {"name": "orders"})
        ui.api.call("POST", "/topics", {"name": "clicks", "configs": {"durability": "relaxed"}})
        ui.open("/topics/orders")
        expect(ui.stat("Durability")).to_have_text("Flushed")
        ui.screenshot("flushed-topic")
        ui.open("/topics/clicks")
        expect(ui.main).to_contain_text("set its durability again after corelog cluster upgrade")
        expect(ui.button("Set durability again")).to_be_hidden()

    def after_upgrade(ui):
        ui.open("/topics/clicks")
        expect(ui.main).to_contain_text("Only partly")
        ui.screenshot("partly-relaxed-topic")
        ui.start("Set durability again")
        assert "will no longer wait for the flush" in ui.run_command()
        ui.screenshot("set-durability")
        ui.finish("Apply")
        expect(ui.main).to_contain_text("Acks before flush")
        expect(ui.button("Set durability again")).to_be_hidden()
        ui.screenshot("relaxed-topic")

    address = CLIENT["bootstrap.servers"]
    environment = {"CORELOG_BOOTSTRAP": address}
    with WebBroker(*SMALL_BROKER, "--set", "corelog.version.max=2") as broker:
        Console(browser, broker.api, options, environment).run(before_upgrade)
        assert broker.stop() == 0, broker.ending()
        broker.command[broker.command.index("corelog.version.max=2")] = "corelog.version.max=4"
        broker.start()
        wait_until("the broker", broker.check_alive)
        subprocess.run([BROKER, "cluster", "upgrade", "-b", address], check=True, timeout=TIMEOUT_S)
        Console(browser, broker.api, options, environment).run(after_upgrade)


def check_mirror(browser, options):
    """A single node mirrors another one, which then loses records."""
    environment = {"CORELOG_BOOTSTRAP": CLIENT["bootstrap.servers"]}

    def corelog(*arguments, status=0):
        command = [BROKER, *arguments, "-b", CLIENT["bootstrap.servers"]]
        done = subprocess.run(command, stdin=subprocess.DEVNULL, text=True, capture_output=True, timeout=TIMEOUT_S)
        assert done.returncode == status, done
        return done.stdout

    def write_to_source():
        records = [{"partition": 0, "value": "record"}] * 5
        wait_until(
            "the source to accept records",
            lambda: source.api.call("POST", "/topics/orders/records", {"records": records}),
        )

    def restart_source(change_files):
        assert source.stop() == 0, source.ending()
        change_files()
        source.start()
        wait_until("the source", source.check_alive)

    def no_mirrors(ui):
        ui.open("/mirrors")
        expect(ui.main).to_contain_text("corelog mirror create")
        ui.view_in_both_themes("no-mirrors")
        assert "corelog_mirror_" not in ui.api.probe("/metrics")

    def mirror_copies(ui):
        source.api.call("POST", "/topics", {"name": "orders", "partitions": 2})
        write_to_source()
        restart_source(lambda: shutil.copytree(data, earlier))
        write_to_source()
        corelog("mirror", "create", "backup", "--topics", "orders")
        wait_until("the copy", lambda: len(ui.api.get("/topics/orders/records")["items"]) == 10)
        ui.page.reload()
        expect(ui.column("Mirrors", "State")).to_have_text(["Mirroring"])
        ui.view_in_both_themes("mirrors")
        ui.go_to("Mirrors", "backup", "orders")
        expect(ui.main).to_contain_text("This topic is a copy")
        assert "rejects producers" in corelog("explain", "topic", "orders")

    def mirror_stops(ui):
        corelog("mirror", "alter", "backup", "--pause")
        restart_source(lambda: (shutil.rmtree(data), earlier.rename(data)))
        corelog("mirror", "alter", "backup", "--resume")
        stopped = 'corelog_mirror_partitions{mirror="backup",state="stopped"} 1\n'
        wait_until("the stopped partition in the metrics", lambda: stopped in ui.api.probe("/metrics"))
        assert "corelog_mirror_lag_offsets" not in ui.api.probe("/metrics"), "an unknown lag is exported"
        for subject in [], ["orders"], ["orders-0"]:
            printed = corelog("explain", *subject, status=3)
            expected = "has stopped copying orders-0", "corelog mirror failover backup", "corelog mirror resync backup"
            assert all(text in printed for text in expected), printed
        ui.go_to("Mirrors", "backup")
        expect(ui.column("Stopped partitions", "Partition")).to_have_text(["orders-0"])
        expect(ui.column("Topics", "State")).to_have_text(["Stopped"])
        ui.view_in_both_themes("mirror")
        ui.sort_by_every_column()
        assert "orders" in ui.run_command(dry_run=False)
        for remedy in ui.main.get_by_role("region", name="Stopped partitions").get_by_role("code").all_text_contents():
            assert remedy in printed, (remedy, printed)
            corelog(*remedy.split()[1:], "--dry-run")
        ui.main.get_by_role("link", name="orders-0").click()
        expect(ui.main.get_by_role("article").first).to_contain_text("mirror_stopped")

    with (
        tempfile.TemporaryDirectory(prefix="corelog-console-") as folder,
        WebBroker(*SMALL_BROKER, port=PORT + 40) as source,
    ):
        data = Path(source.folder.name, "data")
        earlier = data.with_name("earlier")
        Path(folder, "backup.properties").write_text(f"bootstrap.servers=127.0.0.1:{source.port}\n")
        with WebBroker(*SMALL_BROKER, "--mirror-dir", folder) as broker:
            Console(browser, broker.api, options, environment).run(no_mirrors, mirror_copies, mirror_stops)
            broker.check_alive()


def order_schema(*more_fields):
    fields = [{"name": "id", "type": "int"}, {"name": "customer", "type": "string"}, *more_fields]
    return json.dumps({"type": "record", "name": "Order", "fields": fields})


def register_schemas(ui):
    ui.open("/schemas")
    expect(ui.main).to_contain_text(f"{ui.api.origin}/registry")
    ui.view_in_both_themes("no-schemas")
    ui.api.call("POST", "/topics", {"name": "orders", "partitions": 1})
    ui.start("Register schema")
    ui.fill({"Subject": "orders-value", "Schema": order_schema()})
    ui.button("Check").click()
    ui.finish("Register")
    ui.start("Register version")
    ui.fill({"Schema": order_schema({"name": "note", "type": "string"})})
    ui.button("Check").click()
    expect(ui.dialog.get_by_role("alert")).to_contain_text("READER_FIELD_MISSING_DEFAULT_VALUE")
    expect(ui.button("Register")).to_be_disabled()
    ui.view_in_both_themes("register-schema")
    ui.fill({"Schema": order_schema({"name": "note", "type": "string", "default": HOSTILE_VALUES[1]})})
    ui.button("Check").click()
    ui.finish("Register")
    expect(ui.stat("Latest version")).to_have_text("2")
    assert json.loads(ui.run_command(dry_run=False))["fields"][2]["name"] == "note"
    ui.view_in_both_themes("subject")


def compare_versions(ui):
    ui.select("Compare with", "Version 1")
    expect(ui.main).to_contain_text("5 lines added, 0 lines removed")
    expect(ui.rows("Differences").filter(has_text='"note"')).to_contain_text("+")
    expect(ui.rows("Differences").filter(has_text=HOSTILE_VALUES[1])).to_be_visible()
    ui.view_in_both_themes("schema-differences")


def find_decoded_record(ui):
    # Avro doubles a number, and also the length before a string. The schema 99 does not exist.
    frame = lambda schema, number, name: bytes([0, 0, 0, 0, schema, 2 * number, 2 * len(name)]) + name
    produce("orders", [{"value": frame(*it)} for it in ((1, 41, b"Ada"), (1, 42, b"Grace"), (99, 43, b"Edsger"))])
    ui.go_to("Schemas", "orders-value", "Show topic", "Records")
    ui.start("Show the record at offset 2 of partition 0")
    expect(ui.dialog.get_by_role("region", name="Value")).to_contain_text(re.compile("Not decoded.*99.*00 00 00 00 63"))
    ui.finish("Close")
    ui.view_in_both_themes("decoded-records")
    ui.fill({"Search for": "id=42"})
    ui.select("In", "JSON field")
    ui.button("Search").click()
    expect(ui.column("Records", "Value")).to_have_text(['Avro {"id":42,"customer":"Grace"}'])
    with ui.page.expect_download() as download:
        ui.button("Export").click()
    assert json.loads(json.loads(download.value.path().read_text())["value_decoded"]["json"])["customer"] == "Grace"
    ui.start("Show the record at offset 1 of partition 0")
    expect(ui.dialog).to_contain_text('"customer": "Grace"')
    ui.view_in_both_themes("decoded-record")
    ui.button("Hex").click()
    expect(ui.dialog).to_contain_text("00 00 00 00 01 54")
    ui.dialog.get_by_role("link", name="Schema id 1").click()
    expect(ui.main.get_by_role("region", name="Version 1")).to_contain_text('"customer"')


def hostile_subject(ui):
    ui.go_to("Schemas")
    ui.start("Register schema")
    ui.fill({"Subject": HOSTILE, "Schema": '"string"'})
    ui.button("Check").click()
    ui.finish("Register")
    ui.expect_title(HOSTILE)
    ui.start("Change level")
    ui.select("Level", "FULL")
    assert "FULL" in ui.run_command()
    ui.finish("Apply")
    expect(ui.stat("Compatibility")).to_have_text("FULL")
    ui.start("Delete")
    assert HOSTILE in ui.run_command()
    ui.finish("Delete")
    expect(ui.stat("Versions")).to_have_text("0")
    ui.go_to("Schemas")
    # A subject without live versions is "not found".
    ui.errors = [it for it in ui.errors if not re.match(r"Failed to load resource: .* 404 .*/versions$", it)]
    expect(ui.column("Subjects", "Subject")).to_have_text(["orders-value"])
    expect(ui.column("Subjects", "Latest version")).to_have_text(["2"])
    ui.view_in_both_themes("schemas")
    ui.sort_by_every_column()


def order_class():
    """Returns the class that protoc would generate for the message Order."""
    file = descriptor_pb2.FileDescriptorProto(name="order.proto", syntax="proto3")
    order = file.message_type.add(name="Order")
    order.field.add(name="id", number=1, type="TYPE_INT32")
    order.field.add(name="customer", number=2, type="TYPE_STRING")
    return message_factory.GetMessages([file])["Order"]


def consume_in_terminal(topic):
    reader, terminal = pty.openpty()
    command = [BROKER, "topic", "consume", topic, "-b", CLIENT["bootstrap.servers"]]
    with open(reader, "rb", buffering=0) as screen, open(terminal, "wb") as output:
        subprocess.run(command, stdout=output, stderr=output, check=True, timeout=TIMEOUT_S)
        return screen.readline()


def produce_with_schemas(ui):
    """Confluent's deserializers read the record of the dialog, and that of its equivalent command."""
    registry = SchemaRegistryClient({"url": f"{ui.api.origin}/registry"})
    # A client caches the text that it registers, but the Protobuf deserializer needs a descriptor.
    author = SchemaRegistryClient({"url": f"{ui.api.origin}/registry"})
    proto = 'syntax = "proto3"; message Other {} message Order { int32 id = 1; string customer = 2; }'
    json_schema = json.dumps({"type": "object", "properties": {"id": {"type": "integer"}}})
    read_avro = AvroDeserializer(registry)
    read_protobuf = ProtobufDeserializer(order_class(), schema_registry_client=registry)
    order = {"id": 7, "customer": "from the console"}
    consumer = Consumer({**CLIENT, "group.id": "deserializers", "enable.auto.commit": False})
    for topic, schema, field, read in (
        ("avro", order_schema(), "Order.id", read_avro),
        ("protobuf", proto, "Order.id", lambda *args: json_format.MessageToDict(read_protobuf(*args))),
        ("json", json_schema, "field /id", JSONDeserializer(None, schema_registry_client=registry)),
    ):
        ui.api.call("POST", "/topics", {"name": topic, "partitions": 1})
        author.register_schema(f"{topic}-key", Schema('"long"', "AVRO"))
        author.register_schema(f"{topic}-value", Schema(schema, topic.upper()))
        ui.go_to("Topics", topic, "Records")
        ui.start("Produce")
        ui.fill({"Key": "5", "Value": json.dumps({**order, "id": "seven"})})
        if topic == "protobuf":
            ui.fill({"Value message": "Order"})
        with ui.failing_request(400, f"/topics/{topic}/records"):
            ui.button("Produce").click()
        expect(ui.dialog.get_by_role("alert")).to_contain_text(field)
        ui.screenshot(f"produce-{topic}")
        ui.fill({"Value": json.dumps(order, indent=2)})
        ui.run_command(dry_run=False)
        ui.finish("Produce")
        consumer.assign([TopicPartition(topic, 0, 0)])
        for _ in range(2):
            record = consumer.poll(TIMEOUT_S)
            assert read_avro(record.key(), SerializationContext(topic, MessageField.KEY)) == 5
            assert read(record.value(), SerializationContext(topic, MessageField.VALUE)) == order
        assert json.loads(consume_in_terminal(topic)) == order
    consumer.close()
    ui.start("Produce")
    ui.select("Value format", "Text")
    expect(ui.dialog).to_contain_text("may fail on a value without the schema")
    ui.screenshot("produce-plain")
    ui.finish("Cancel")


def show_integers(ui):
    ui.api.call("POST", "/topics", {"name": "counts", "partitions": 1})
    produce("counts", [{"key": it.to_bytes(4, "big"), "value": it.to_bytes(8, "big")} for it in (255, 256)])
    ui.go_to("Topics", "counts", "Records")
    expect(ui.column("Records", "Key")).to_have_text(["int32 256", "int32 255"])
    expect(ui.column("Records", "Value")).to_have_text(["int64 256", "int64 255"])
    ui.screenshot("integers")


def check_schemas(browser, options):
    with WebBroker(*SMALL_BROKER) as broker:
        Console(browser, broker.api, options, {"CORELOG_BOOTSTRAP": CLIENT["bootstrap.servers"]}).run(
            register_schemas,
            compare_versions,
            find_decoded_record,
            hostile_subject,
            produce_with_schemas,
            show_integers,
        )
        broker.check_alive()


def log_in(ui, user, password=None):
    ui.expect_title("Log in to Corelog")
    ui.fill({"User name": user, "Password": password or PASSWORDS[user]})
    ui.button("Log in").click()


def log_out(ui):
    ui.page.get_by_role("button", name="Log out").click()
    ui.expect_title("Log in to Corelog")
    assert not ui.page.context.cookies(), "the session cookie remains"


def wrong_password(ui):
    ui.open("/users")
    with ui.failing_request(401, "/session"):
        log_in(ui, "admin", "wrong")
    expect(ui.main.get_by_role("alert")).to_contain_text("Login failed")
    ui.view_in_both_themes("login")


def manage_users(ui):
    log_in(ui, "admin")
    expect(ui.column("Users", "User")).to_have_text(["admin"])
    assert ui.page.evaluate("document.cookie") == "" and ui.page.context.cookies(), (
        "a script can read the session cookie"
    )
    ui.page.reload()
    for name, password in ("ada", PASSWORDS["ada"]), ("temporary", "Temporary-Secret-3"):
        ui.start("Create user")
        ui.fill({"Name": name, "Password": password})
        expect(ui.dialog.get_by_role("code")).not_to_contain_text(password)
        assert name in ui.run_command(stdin=f"{password}\n")
        ui.finish("Create")
    ui.start("Delete", ui.rows("Users").filter(has_text="temporary"))
    assert "temporary" in ui.run_command()
    ui.finish("Delete")
    expect(ui.column("Users", "User")).to_have_text(["ada", "admin"])
    ui.view_in_both_themes("users")


def manage_acls(ui):
    ui.go_to("ACLs")
    ui.start("Add ACLs")
    ui.fill({"Principal": "ada", "Resource name": "public"})
    for operation in "read", "write":
        ui.dialog.get_by_label(operation, exact=True).check()
    assert "User:ada" in ui.run_command()
    ui.finish("Add")
    expect(ui.column("ACLs", "Operation")).to_have_text(["read", "write"])
    ui.view_in_both_themes("acls")
    ui.start("Delete", ui.rows("ACLs").filter(has_text="write"))
    assert "User:ada" in ui.run_command()
    ui.finish("Delete")
    expect(ui.column("ACLs", "Operation")).to_have_text(["read"])
    ui.go_to("Topics")
    expect(ui.column("Topics", "Topic")).to_have_text(["private", "public"])
    log_out(ui)


def limited_user(ui):
    log_in(ui, "ada")
    expect(ui.column("Topics", "Topic")).to_have_text(["public"])
    ui.open("/topics/public/records")
    expect(ui.column("Records", "Value")).to_have_text(["public record"])
    ui.start("Produce")
    with ui.failing_request(403, "/topics/public/records"):
        ui.button("Produce").click()
    expect(ui.dialog.get_by_role("alert")).to_contain_text("Permission denied")
    ui.finish("Cancel")
    for section in "Mirrors", "Clients", "ACLs", "Users":
        ui.go_to(section)
        expect(ui.main.get_by_role("alert")).to_contain_text("Permission denied")
    ui.go_to("Schemas")
    expect(ui.main).to_contain_text("No schemas")
    ui.go_to("Overview")
    expect(ui.main).to_contain_text("Traffic, disks and events are hidden")
    expect(ui.stat("Topics")).to_have_text("1")
    ui.view_in_both_themes("limited")
    ui.go_to("Nodes", "Node 1")
    expect(ui.main).to_contain_text("The load needs Describe on the cluster")
    expect(ui.main).not_to_contain_text(re.compile("--memory|Memory"))
    log_out(ui)
    ui.page.reload()
    ui.expect_title("Log in to Corelog")


def check_password(browser, options):
    port, password = PORT + 40, PASSWORDS["admin"]
    with tempfile.TemporaryDirectory(prefix="corelog-console-") as folder:
        users, client = Path(folder, "users"), Path(folder, "client.properties")
        users.write_text(f"admin={password}\n")
        client.write_text("security.protocol=SASL_PLAINTEXT\nsasl.mechanism=SCRAM-SHA-256\n"
                          f'sasl.jaas.config=ScramLoginModule required username="admin" password="{password}";\n')
        flags = [*SMALL_BROKER, "--scram-users", users]
        flags += [
            f"--set={it}" for it in (AUTHORIZER, "super.users=User:admin", "sasl.enabled.mechanisms=SCRAM-SHA-256")
        ]
        with WebBroker(*flags, port=port, protocol="SASL_PLAINTEXT") as broker:
            admin = Api(broker.api.port, f"admin:{password}")
            wait_until("the first user", lambda: admin.get("/users")["items"])
            for topic in "private", "public":
                admin.call("POST", "/topics", {"name": topic, "partitions": 1})
                admin.call("POST", f"/topics/{topic}/records", {"records": [{"value": f"{topic} record"}]})
            environment = {"CORELOG_BOOTSTRAP": f"127.0.0.1:{port}", "CORELOG_COMMAND_CONFIG": str(client)}
            Console(browser, admin, options, environment).run(wrong_password, manage_users, manage_acls, limited_user)
            broker.check_alive()


def create_topic_as(ui, user):
    expect(ui.page.get_by_text(user)).to_be_visible()
    ui.go_to("Topics")
    ui.start("Create topic")
    ui.fill({"Name": "own"})
    ui.finish("Create")
    ui.expect_title("own")


def check_token(browser, options):
    encode = lambda data: base64.urlsafe_b64encode(data).rstrip(b"=").decode()
    with tempfile.TemporaryDirectory(prefix="corelog-console-") as folder:
        openssl = lambda arguments: subprocess.check_output(["openssl", *arguments.split()], cwd=folder)
        openssl("genpkey -algorithm ed25519 -out key.pem")
        # The DER encoding ends with the 32 bytes of the key (RFC 8410).
        key = {"kty": "OKP", "crv": "Ed25519", "x": encode(openssl("pkey -in key.pem -pubout -outform DER")[-32:])}
        Path(folder, "jwks.json").write_text(json.dumps({"keys": [key]}))
        claims = {"sub": "ada", "aud": "ours", "iss": "ours", "iat": 1, "exp": 1 << 33}
        signed = ".".join(encode(json.dumps(part).encode()) for part in ({"alg": "EdDSA"}, claims))
        Path(folder, "signed").write_text(signed)
        token = f"{signed}.{encode(openssl('pkeyutl -sign -inkey key.pem -rawin -in signed'))}"

        def token_login(ui):
            ui.open("/")
            ui.fill({"OAuth token": token})
            ui.button("Log in").click()
            create_topic_as(ui, "ada")
            log_out(ui)

        settings = f"jwks.endpoint.url=file:{folder}/jwks.json", "expected.audience=ours", "expected.issuer=ours"
        flags = ["--set=sasl.enabled.mechanisms=OAUTHBEARER", *(f"--set=sasl.oauthbearer.{it}" for it in settings)]
        with WebBroker(*SMALL_BROKER, *flags, port=PORT + 40, protocol="SASL_PLAINTEXT") as broker:
            Console(browser, broker.api, options, {}).run(token_login)


def certificate_is_missing(ui):
    ui.open("/")
    expect(ui.main).to_contain_text("certificate that the cluster trusts")


def certificate_login(ui):
    ui.open("/")
    create_topic_as(ui, "CN=ada")


def check_certificate(browser, options):
    with tempfile.TemporaryDirectory(prefix="corelog-console-") as folder:
        subprocess.run(
            [BROKER, "cert", folder, "--node", "127.0.0.1", "--client", "ada"], check=True, capture_output=True
        )
        flags = ["--tls-cert", f"{folder}/node-127.0.0.1.pem", "--tls-ca", f"{folder}/ca.pem"]
        with WebBroker(*SMALL_BROKER, *flags, port=PORT + 40, protocol="SSL") as broker:
            api, file = Api(broker.api.port, scheme="https"), f"{folder}/client-ada.pem"
            certificates = [{"origin": api.origin, "certPath": file, "keyPath": file}]
            Console(browser, api, options, {}, ignore_https_errors=True).run(certificate_is_missing)
            Console(browser, api, options, {}, ignore_https_errors=True, client_certificates=certificates).run(
                certificate_login
            )


def main():
    parts = {
        "cluster": check_cluster,
        "tables": check_tables,
        "outage": check_outage,
        "decommission": check_decommission,
        "durability": check_durability,
        "mirror": check_mirror,
        "schemas": check_schemas,
        "password": check_password,
        "token": check_token,
        "certificate": check_certificate,
    }
    parser = argparse.ArgumentParser(prog="console.sh")
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"{', '.join(parts)} (all)")
    parser.add_argument("--keep", type=Path, metavar="DIR")
    parser.add_argument("--files", type=Path, metavar="DIR")
    options = parser.parse_args()
    if unknown := set(options.parts) - set(parts):
        parser.error(f"unknown part {', '.join(unknown)}")
    sys.stdout.reconfigure(line_buffering=True)
    expect.set_options(timeout=TIMEOUT_S * 1000)
    with chromium() as browser:
        for name in options.parts or parts:
            parts[name](browser, options)


if __name__ == "__main__":
    main()
