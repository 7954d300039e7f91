"""Watches a single node in the console while it mirrors another one, which then loses records."""

import shutil

import pytest
from brokers import UNHEALTHY
from check.api_client import Api, wait_until
from check.console.tab import SMALL_BROKER, operate
from local_cluster import LocalCluster
from playwright.sync_api import expect

pytestmark = pytest.mark.ci


def test_mirror(corelog, tmp_path, cleanup):
    source = cleanup.enter_context(LocalCluster(corelog, tmp_path, SMALL_BROKER, name="source"))
    source_node = source.nodes[0]
    source_api = Api(source_node.http)
    data = source_node.data
    earlier = tmp_path / "earlier"
    (tmp_path / "backup.properties").write_text(f"bootstrap.servers={source.bootstrap()}\n")
    cluster = cleanup.enter_context(LocalCluster(corelog, tmp_path, f"{SMALL_BROKER} --mirror-dir {tmp_path}"))

    def write_to_source():
        records = [{"partition": 0, "value": "record"}] * 5
        wait_until(
            "the source to accept records",
            lambda: source_api.call("POST", "/topics/orders/records", {"records": records}),
        )

    def restart_source(change_files):
        assert source_node.stop() == 0, source_node.ending()
        change_files()
        source_node.start().wait_until_ready()

    def no_mirrors(ui):
        ui.open("/mirrors")
        expect(ui.main).to_contain_text("corelog mirror create")
        ui.view_in_both_themes("no-mirrors")
        assert "corelog_mirror_" not in ui.api.metrics()

    def mirror_copies(ui):
        source_api.call("POST", "/topics", {"name": "orders", "partitions": 2})
        write_to_source()
        restart_source(lambda: shutil.copytree(data, earlier))
        write_to_source()
        cluster.run("mirror create backup --topics orders")
        wait_until("the copy", lambda: len(ui.api.get("/topics/orders/records")["items"]) == 10)
        ui.page.reload()
        expect(ui.column("Mirrors", "State")).to_have_text(["Mirroring"])
        ui.view_in_both_themes("mirrors")
        ui.go_to("Mirrors", "backup", "orders")
        expect(ui.main).to_contain_text("This topic is a copy")
        assert "rejects producers" in cluster.run("explain topic orders")

    def mirror_fails(ui):
        ui.go_to("Overview")
        expect(ui.page.get_by_text("Cluster healthy")).to_be_visible()
        assert source_node.stop() == 0, source_node.ending()
        wait_until("the mirror's problem", lambda: ui.api.get("/mirrors/backup")["problems"])
        ui.page.reload()
        expect(ui.main.locator(".health")).to_contain_text("Mirror backup needs attention: failing.")
        assert ui.green_states() == ["Up"]
        ui.screenshot("overview-mirror-failing")
        ui.go_to("Topics")
        expect(ui.column("Topics", "State")).to_have_text(["Mirror: failing"])
        ui.screenshot("topics-mirror-failing")
        ui.go_to("Topics", "orders")
        expect(ui.main).to_contain_text("The mirror backup is failing")
        ui.go_to("Mirrors", "backup")
        expect(ui.column("Topics", "State")).to_have_text(["Failing"])
        assert ui.green_states() == []
        ui.screenshot("mirror-failing")

    def mirror_stops(ui):
        cluster.run("mirror alter backup --pause")
        shutil.rmtree(data)
        earlier.rename(data)
        source_node.start().wait_until_ready()
        cluster.run("mirror alter backup --resume")
        stopped = 'corelog_mirror_partitions{mirror="backup",state="stopped"} 1\n'
        wait_until("the stopped partition in the metrics", lambda: stopped in ui.api.metrics())
        assert "corelog_mirror_lag_offsets" not in ui.api.metrics(), "an unknown lag is exported"
        for subject in "", "orders", "orders-0":
            printed = cluster.run(f"explain {subject}", statuses=[UNHEALTHY])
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
            cluster.run(remedy.removeprefix("corelog ") + " --dry-run")
        ui.main.get_by_role("link", name="orders-0").click()
        expect(ui.main.get_by_role("article").first).to_contain_text("mirror_stopped")

    operate(cluster, no_mirrors, mirror_copies, mirror_fails, mirror_stops)
