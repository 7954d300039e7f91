"""Sorts long tables in the console, and edits a listed config."""

import os
import re

import pytest
from check.console.tab import SMALL_BROKER, operate
from local_cluster import LocalCluster
from playwright.sync_api import expect

pytestmark = pytest.mark.ci


def expect_first_topics(ui, *names):
    for index, name in enumerate(names):
        expect(ui.column("Topics", "Topic").nth(index)).to_have_text(name)


def sort_all_pages(ui):
    """The largest topic is on the second page. As text, its 1.4 MiB would be less than the 879 KiB of the next."""
    size = "Size of all replicas"
    for number in range(1, 56):
        ui.api.call("POST", "/topics", {"name": f"t{number}", "partitions": 1})
    for topic, records in {"t9": 15, "t10": 9, "t55": 2}.items():
        ui.produce(topic, [{"value": os.urandom(100_000)}] * records)
    ui.open("/topics")
    expect_first_topics(ui, "t1", "t10", "t11")
    ui.tab_to(ui.heading("Topics", size).get_by_role("button"))
    ui.page.keyboard.press("Enter")
    expect_first_topics(ui, "t9", "t10", "t55")
    expect(ui.heading("Topics", size).get_by_role("button")).to_be_focused()
    ui.view_in_both_themes("sorted")
    ui.produce("t55", [{"value": os.urandom(100_000)}] * 20)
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
    ui.cluster.run("topic trim t9 --to 4 --yes")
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
    expect(ui.column("Changes", "New")).to_have_text(["Default"])
    expect(ui.dialog).not_to_contain_text("This can delete records")
    ui.finish("Apply")
    expect(row).to_contain_text(re.compile(r"604800000 \(7 d\)\s*default"))


def warning_is_in_sight(ui):
    """The fields alone fill the dialog."""
    configs = {"retention.ms": "30d", "segment.ms": "1d", "segment.bytes": "64MiB", "max.message.bytes": "2MiB"}
    configs |= {"compression.type": "lz4", "delete.retention.ms": "2d", "retention.bytes": "1GiB", "flush.ms": "1d"}
    ui.api.call("PATCH", "/topics/t9", {"configs": configs})
    ui.page.reload()
    ui.start("Alter")
    ui.button("Remove config 6").click()
    ui.fill({"Partitions": "2"})
    ui.button("Preview").click()
    expect(ui.column("Changes", "Setting")).to_have_text(["partitions", "retention.ms"])
    expect(ui.dialog.get_by_text("This can delete records")).to_be_in_viewport(ratio=1)
    ui.screenshot("alter-warning")
    ui.finish("Cancel")


def apply_notices_another_change(ui):
    def retention():
        return next(it["value"] for it in ui.api.get("/topics/t9/configs")["items"] if it["name"] == "retention.ms")

    ui.start("Edit retention.ms")
    ui.fill({"Value": "40d "})
    ui.button("Preview").click()
    expect(ui.column("Changes", "Old")).to_contain_text(["30 d"])
    ui.api.call("PATCH", "/topics/t9", {"configs": {"retention.ms": "-1"}})
    ui.button("Apply").click()
    expect(ui.dialog.get_by_role("alert")).to_contain_text("Nothing was changed")
    expect(ui.column("Changes", "Old")).to_have_text(["-1"])
    expect(ui.dialog.get_by_text("This can delete records")).to_be_in_viewport(ratio=1)
    assert retention() == "-1"
    ui.screenshot("outdated-preview")
    ui.finish("Apply")
    assert retention() == str(40 * 86_400_000)


def test_tables(corelog, tmp_path):
    with LocalCluster(corelog, tmp_path, SMALL_BROKER) as cluster:
        operate(
            cluster,
            sort_all_pages,
            sort_a_list_of_many_requests,
            count_records,
            edit_listed_config,
            warning_is_in_sight,
            apply_notices_another_change,
        )
