"""Checks the durability that the console shows. A restore gives a topic that is only partly relaxed."""


import pytest
from check.api_client import Api, wait_until
from check.console.tab import SMALL_BROKER, operate
from local_cluster import LocalCluster
from playwright.sync_api import expect

pytestmark = pytest.mark.ci


def flushed_topic(ui):
    ui.api.call("POST", "/topics", {"name": "orders"})
    ui.open("/topics/orders")
    expect(ui.stat("Durability")).to_have_text("Flushed")
    ui.screenshot("flushed-topic")


def relax_fully(ui):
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


def test_durability(corelog, tmp_path):
    store = tmp_path / "store"
    store.mkdir()
    flags = f"""{SMALL_BROKER} --remote-store file://{store} --set remote.backup.interval.ms=200
        --set remote.log.manager.task.interval.ms=200"""
    with LocalCluster(corelog, tmp_path, flags, name="lost") as lost:
        lost.run("topic create clicks --config durability=relaxed --config remote.storage.enable=true")
        cluster_id = Api(lost.nodes[0].http).get("/cluster")["cluster_id"]
        wait_until("the backup", lambda: any(b"clicks" in it.read_bytes() for it in store.rglob("*") if it.is_file()))
    with LocalCluster(corelog, tmp_path, flags) as cluster:
        cluster.run(f"remote restore --confirm {cluster_id}")
        operate(cluster, flushed_topic, relax_fully)
