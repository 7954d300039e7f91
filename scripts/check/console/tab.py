"""A tab of headless Chromium with the web console. Any error or warning in the browser's console fails a check.

    CONSOLE_SCREENSHOTS  a folder for screenshots of every page in both themes, and of a failure
    CONSOLE_FILES        a folder, such as server/console, that is served in place of the copy in the binary
"""

import contextlib
import json
import os
import re
import shutil
import subprocess
import tempfile
import time
import urllib.parse
import urllib.request
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import tools
from check.api_client import TIMEOUT_S, Api, wait_until
from confluent_kafka import Consumer, KafkaError, Message, Producer
from local_cluster import LocalCluster
from playwright.sync_api import ConsoleMessage, Dialog, Locator, Page, Request, Route, expect, sync_playwright

SCREENSHOTS = os.environ.get("CONSOLE_SCREENSHOTS")
FILES = os.environ.get("CONSOLE_FILES")
# Attacks the page, a URL and a shell. The directory of the commands must stay empty.
HOSTILE = """-<img id=injected src=x onerror="window.injected=1">'$(touch injected)'`touch injected` /../?#%41"""
HOSTILE_VALUES = [
    HOSTILE,
    "</td><script id=injected>window.injected=1</script>",
    "<svg id=injected onload=window.injected=1>",
]
SMALL_BROKER = """--memory 256MiB --journal 64MiB --network-cores none --set group.initial.rebalance.delay.ms=0
    --set offsets.topic.num.partitions=3"""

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


class Tab:
    """Records the page's errors. `environment` has further variables for the commands that the console displays."""

    def __init__(self, page: Page, cluster: LocalCluster, api: Api, environment: Mapping[str, str]) -> None:
        self.page = page
        self.cluster = cluster
        self.api = api
        self.environment = {"BROKER": cluster.binary, "CORELOG_BOOTSTRAP": cluster.addresses[0], **environment}
        self.errors: list[str] = []
        # The origins besides the console's to which a check sends the browser.
        self.other_origins: list[str] = []
        self.main = page.get_by_role("main")
        self.dialog = page.get_by_role("dialog")
        page.on("console", self.on_message)
        page.on("pageerror", lambda error: self.errors.append(f"page error: {error}"))
        page.on("dialog", self.on_alert)
        page.on("request", self.on_request)

    def on_alert(self, alert: Dialog) -> None:
        self.errors.append(f"alert: {alert.message}")
        alert.dismiss()

    def on_message(self, message: ConsoleMessage) -> None:
        if message.type in ("error", "warning"):
            self.errors.append(f"{message.text} at {message.location['url']}")

    def on_request(self, request: Request) -> None:
        if not request.url.removeprefix("blob:").startswith((self.api.origin, *self.other_origins)):
            self.errors.append(f"request to another origin: {request.url}")

    def run(self, step: Callable[[Tab], None]) -> None:
        began = time.monotonic()
        try:
            step(self)
            self.check_not_injected()
            assert not self.errors, f"errors in the browser: {self.errors}"
        except Exception:
            print(f"{step.__name__} failed at {self.page.url}", *self.errors, self.page.inner_text("body"), sep="\n")
            self.screenshot("failure")
            raise
        print(f"{step.__name__}: {time.monotonic() - began:.1f} s")

    def check_not_injected(self) -> None:
        assert self.page.evaluate("!window.injected && !document.getElementById('injected')"), "text has become markup"

    @contextlib.contextmanager
    def failing_request(self, status: int, path: str) -> Iterator[None]:
        """Expects the line that Chromium logs for a failed request, exactly once."""
        pattern = f"Failed to load resource: .* status of {status} .* at {self.api.origin}/api/v1{re.escape(path)}"

        def find() -> str | None:
            # Playwright delivers events only during its calls.
            self.page.wait_for_timeout(1)
            return next((error for error in self.errors if re.fullmatch(pattern, error)), None)

        yield
        self.errors.remove(wait_until(f"status {status} of {path}", find))

    def screenshot(self, name: str, full_page: bool = True) -> None:
        if SCREENSHOTS:
            self.page.screenshot(path=Path(SCREENSHOTS, f"{name}.png"), full_page=full_page and not self.dialog.count())

    def open(self, route: str) -> None:
        self.page.goto(f"{self.api.origin}/#{route}")

    def go_to(self, section: str, *links: str) -> None:
        self.page.get_by_role("navigation", name="Main").get_by_role("link", name=section).click()
        self.expect_title(section)
        for name in links:
            self.main.get_by_role("link", name=name, exact=True).first.click()

    def expect_title(self, title: str) -> None:
        expect(self.page.get_by_role("heading", level=1)).to_have_text(title)

    def scope(self) -> Locator:
        return self.dialog if self.dialog.count() else self.main

    def button(self, name: str) -> Locator:
        return self.scope().get_by_role("button", name=name, exact=True)

    def start(self, action: str, within: Locator | None = None) -> None:
        """Opens the dialog of an action."""
        (within or self.main).get_by_role("button", name=action, exact=True).click()
        expect(self.dialog).to_be_visible()

    def finish(self, action: str) -> None:
        self.button(action).click()
        expect(self.dialog).to_be_hidden()

    def fill(self, fields: Mapping[str, str]) -> None:
        for label, value in fields.items():
            self.scope().get_by_label(label, exact=True).fill(value)

    def select(self, label: str, option: str) -> None:
        self.scope().get_by_label(label, exact=True).select_option(label=option)

    def rows(self, table: str) -> Locator:
        return self.page.get_by_role("table", name=table, exact=True).locator("tbody tr")

    def column(self, table: str, title: str) -> Locator:
        """Returns the cells under a column heading."""
        headings = self.page.get_by_role("table", name=table, exact=True).get_by_role("columnheader")
        expect(headings.first).to_be_visible()
        return self.rows(table).locator(f"td:nth-child({headings.all_text_contents().index(title) + 1})")

    def heading(self, table: str, title: str) -> Locator:
        element = self.page.get_by_role("table", name=table, exact=True)
        return element.get_by_role("columnheader", name=title, exact=True)

    def sort(self, table: str, title: str, direction: str) -> None:
        """Clicks a column heading, which must result in `direction`."""
        self.heading(table, title).get_by_role("button").click()
        expect(self.heading(table, title)).to_have_attribute("aria-sort", direction)

    def sort_by_every_column(self) -> None:
        """Takes each column of the page through both directions, and back to the original order."""
        for heading in self.main.locator("th:not(.row-actions)").all():
            for sorted_columns in 1, 1, 0:
                heading.get_by_role("button").dispatch_event("click")
                expect(heading.and_(self.page.locator("[aria-sort]"))).to_have_count(sorted_columns)

    def green_states(self) -> list[str]:
        """Returns the texts of the badges and verdicts that have the color of health."""
        return self.page.locator(".badge, .health").evaluate_all(GREEN_TEXTS)

    def export(self) -> list[Any]:
        """Downloads the listed records."""
        with self.page.expect_download() as download:
            self.main.locator(".card-header button", has_text="Export").click()
        return [json.loads(line) for line in download.value.path().read_text().splitlines()]

    def forget_failed_requests(self) -> None:
        self.errors[:] = [it for it in self.errors if not it.startswith("Failed to load resource")]

    def stat(self, label: str) -> Locator:
        return self.main.get_by_role("term").filter(has_text=re.compile(f"^{label}$")).locator("+ dd")

    def run_command(self, dry_run: bool = True, stdin: str = "") -> str:
        """Runs the last command on the page or in the dialog in a shell, and returns its output."""
        button = self.scope().get_by_role("button", name="Copy command").last
        line = button.locator("..").get_by_role("code").text_content() or ""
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

    def tab_to(self, target: Locator) -> None:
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

    def view_in_both_themes(self, name: str) -> None:
        """Checks the colors of the current page, once it has loaded, under both settings of the system."""
        expect(self.page.locator("[aria-busy=true]")).to_have_count(0)
        for theme in "dark", "light":
            self.page.emulate_media(color_scheme=theme)
            self.expect_theme(theme)
            self.screenshot(f"{name}-{theme}")

    def expect_theme(self, theme: str) -> None:
        expect(self.page.get_by_label(f"Switch to the {'light' if theme == 'dark' else 'dark'} theme")).to_be_attached()
        text, background = self.page.locator("body").evaluate(BRIGHTNESS)
        assert (text - background) * (1 if theme == "dark" else -1) > 0.6, (
            f"{theme}: text {text}, background {background}"
        )

    def produce(self, topic: str, records: Iterable[Mapping[str, Any]]) -> None:
        """Writes records, which are keyword arguments of Producer.produce."""
        producer = Producer(self.cluster.client)
        answers: list[KafkaError | None] = []
        for record in records:
            producer.produce(topic, **record, on_delivery=lambda error, _: answers.append(error))
        assert producer.flush(TIMEOUT_S) == 0 and not any(answers), answers

    def consumer_of(self, topic: str, group: str, client_id: str) -> contextlib.closing[Consumer]:
        settings = {"client.id": client_id, "auto.offset.reset": "earliest", "enable.auto.commit": False}
        consumer = Consumer({**self.cluster.client, "group.id": group, **settings})
        consumer.subscribe([topic])
        return contextlib.closing(consumer)


def consume(consumer: Consumer, count: int) -> list[Message]:
    """Reads and commits `count` records, and returns them."""
    messages = consumer.consume(count, TIMEOUT_S)
    assert len(messages) == count and not any(it.error() for it in messages), f"got {len(messages)} of {count} records"
    consumer.commit(asynchronous=False)
    return messages


def serve_files(page: Page, folder: str, origin: str) -> None:
    def serve(route: Route) -> None:
        address = urllib.parse.urlsplit(route.request.url)
        # The broker's own headers keep its content security policy in force.
        with urllib.request.urlopen(f"{address.scheme}://{address.netloc}/") as response:
            policy = {"content-security-policy": response.headers["content-security-policy"]}
        file = Path(folder, address.path.removeprefix("/").removeprefix("console/") or "index.html")
        if file.is_file():
            route.fulfill(path=file, headers=policy)
        else:
            route.fulfill(status=404)

    page.context.route(lambda url: "/api/v1/" not in url and "/registry/" not in url and url.startswith(origin), serve)


def operate(
    cluster: LocalCluster,
    *steps: Callable[[Tab], None],
    api: Api | None = None,
    environment: Mapping[str, str] | None = None,
    **profile: Any,
) -> None:
    """Runs the steps in a new browser, on the console of `api` or else of node 0. `profile` goes to Playwright."""
    tools.debian("chromium:chromium")
    expect.set_options(timeout=TIMEOUT_S * 1000)
    with (
        sync_playwright() as playwright,
        contextlib.closing(playwright.chromium.launch(executable_path=shutil.which("chromium"))) as browser,
    ):
        page = browser.new_page(
            viewport={"width": 1280, "height": 800}, color_scheme="light", timezone_id="Asia/Kolkata", **profile
        )
        page.set_default_timeout(TIMEOUT_S * 1000)
        tab = Tab(page, cluster, api or Api(cluster.nodes[0].http), environment or {})
        if FILES:
            serve_files(page, FILES, tab.api.origin)
        for step in steps:
            tab.run(step)
