"""Starts, cancels and finishes the decommission of a node in the console."""

import os
import re

import pytest
from check.console.tab import SMALL_BROKER, consume, operate
from local_cluster import LocalCluster
from playwright.sync_api import expect

pytestmark = pytest.mark.ci


def start_decommission(ui, throttle):
    ui.start("Decommission")
    ui.fill({"Throttle": throttle})
    expect(ui.button("Decommission")).to_be_disabled()
    ui.button("Preview").click()
    expect(ui.dialog.get_by_role("region", name="Preview")).to_contain_text(re.compile(r"Partitions to move\s*[1-9]"))
    ui.run_command()
    ui.finish("Decommission")


def cancel_decommission(ui):
    ui.api.call("POST", "/topics", {"name": "large", "partitions": 4, "replicas": 3})
    ui.produce("large", [{"value": os.urandom(500_000), "partition": number % 4} for number in range(80)])
    ui.open("/nodes/3")
    start_decommission(ui, "10KiB/s")
    operations = ui.main.get_by_role("region", name="Operations")
    expect(operations.get_by_role("progressbar")).to_be_visible()
    ui.view_in_both_themes("decommission")
    ui.start("Cancel operation")
    ui.run_command()
    ui.finish("Stop the operation")
    expect(operations).to_contain_text("Cancelled")
    expect(ui.main.get_by_text("Up", exact=True)).to_be_visible()


def decommission(ui):
    # A decommissioned node exits by itself.
    ui.cluster.stopped.add(3)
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
    with ui.consumer_of("large", "audit", "audit-1") as consumer:
        consume(consumer, 80)


def test_decommission(corelog, tmp_path):
    with LocalCluster(corelog, tmp_path, SMALL_BROKER, size=4) as cluster:
        operate(cluster, cancel_decommission, decommission)
