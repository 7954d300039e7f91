"""Checks that the console shows unknown values as unknown while nodes are down."""

import re
import signal

import pytest
from check.api_client import wait_until
from check.console.tab import SMALL_BROKER, operate
from local_cluster import LocalCluster
from playwright.sync_api import expect
from slow_nodes import paused

pytestmark = pytest.mark.ci


def lose_a_leader(ui):
    """The only replica of one partition is down, while the quorum and the coordinators remain."""
    for topic, replicas in {"single": 1, "orders": 3}.items():
        ui.api.call("POST", "/topics", {"name": topic, "partitions": 3, "replicas": replicas})
        ui.produce(topic, [{"value": "record", "partition": number % 3} for number in range(300)])
    body = {"changes": [{"topic": "single", "partition": index, "old": None, "new": 0} for index in range(3)]}
    wait_until("the group", lambda: ui.api.call("PATCH", "/groups/billing/offsets", body) or True)
    ui.open("/topics/single")
    expect(ui.stat("Records")).to_have_text("300")
    expect(ui.column("Groups", "Lag")).to_have_text(["300"])
    assert "Healthy" in ui.green_states()
    ui.cluster.kill(2)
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
    ui.cluster.start(2).wait_until_ready("?in-sync=1")
    expect(ui.stat("Lag")).to_have_text("300")
    ui.forget_failed_requests()


def lose_the_quorum(ui):
    """Kills nodes 1 and 2 at once, so that the metadata keeps them as leaders and in every ISR."""
    ui.cluster.nodes[1].process.send_signal(signal.SIGSTOP)
    ui.cluster.kill(2)
    ui.cluster.kill(1)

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
    expect(ui.main.locator(".health")).to_contain_text("2 nodes are down and the state of the partitions is unknown")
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
    expect(ui.column("Nodes", "Roles")).to_have_text(["broker, controller"] * 3)
    for direction in "descending", "ascending":
        ui.sort("Nodes", "In", direction)
        expect(ui.column("Nodes", "Node")).to_have_text(["Node 0", "Node 1", "Node 2"])
    ui.sort("Nodes", "State", "ascending")
    expect(ui.column("Nodes", "State")).to_have_text(["Down", "Down", "Up"])
    ui.forget_failed_requests()


def lose_the_console_node(ui):
    """The page keeps its data, but nothing on it stays green."""
    assert ui.green_states() == ["Up"]
    with paused(ui.cluster.nodes[0].process):
        expect(ui.main).to_contain_text("This data is stale. The node has not responded")
        assert ui.green_states() == []
        ui.screenshot("stale")
    ui.open("/nodes/0")
    wait_until("the node to be up", lambda: ui.green_states() == ["Up"])
    ui.cluster.kill(0)
    expect(ui.main).to_contain_text("Connection lost")
    expect(ui.main.get_by_text("State unknown")).to_be_visible()
    assert ui.green_states() == []
    ui.screenshot("connection-lost")
    ui.page.goto("about:blank")
    ui.forget_failed_requests()


def test_outage(corelog, tmp_path):
    with LocalCluster(corelog, tmp_path, SMALL_BROKER, size=3) as cluster:
        operate(cluster, lose_a_leader, lose_the_quorum, lose_the_console_node)
