"""The steps of mixed-cluster.sh. The applications run throughout, and each phase ends with the same checks."""

import contextlib
import copy
import shutil
import subprocess
import tempfile
import time
from pathlib import Path

from applications import (
    RELAXED,
    TIERED,
    Access,
    LongTransactions,
    Reassignment,
    Schemas,
    Stream,
    Transactions,
    committed_offsets,
)
from brokers import TIMEOUT_S, UNHEALTHY, eventually, exit_on_sigterm, wait_until
from nodes import BINARIES, LEVELS, PARTITIONS, Bucket, Nodes, require, same, say

# Each of these counters must grow on each node in each phase.
ACTIVITY = [
    *(f'corelog_requests_total{{api="{api}"}}' for api in ["Produce", "Fetch", "OffsetCommit", "EndTxn"]),
    'corelog_remote_transferred_bytes_total{operation="put"}',
    "corelog_compacted_bytes_total",
    'corelog_mirror_copied_bytes_total{mirror="live"}',
]
# The command line of each release runs these.
COMMANDS = ["cluster status", "topic describe events", "group list", "txn list", "remote status", "mirror status live"]
# Each node answers these with the help of the others.
PAGES = ["cluster", "nodes", "topics", "groups", "lag", "mirrors", "transactions", "clients", "events"]
# The brokers save a change of the metadata, the offsets or the schemas within half of this time.
BACKUP_DELAY_S = 20


class Upgrade:
    """A cluster with its applications. `source` stays on the old release, and feeds the mirrors."""

    def __init__(self, cluster, source):
        self.cluster = cluster
        self.source = source
        self.level = LEVELS["old"]
        self.compacted = 0
        for it in [cluster, source]:
            it.add_user("app")
            it.run("acl set --user app --producer --consumer --topic * --group * --transactional-id *")
        # Consecutive names have consecutive hashes, so each node coordinates a group.
        orders = Stream("orders", "group-0", protocol="consumer")
        self.events = Stream("events", "group-1")
        promoted = Stream("promoted", "group-2")
        self.live = Stream("live", "group-3")
        # Only one node is down at a time, so the relaxed topics must lose nothing either.
        clicks = Stream("clicks", "group-4")
        moved = Stream("moved", "group-5", record_bytes=1000)
        self.streams = [orders, self.events, promoted, self.live, clicks, moved]
        self.start_mirror(promoted)
        self.promote(promoted)
        self.start_mirror(self.live)
        cluster.create("orders")
        cluster.create("events", *TIERED)
        cluster.create("clicks", *TIERED, RELAXED)
        cluster.create("moved", RELAXED)
        for stream in [orders, self.events, clicks]:
            stream.start(cluster)
        moved.start(cluster, Reassignment.BACKLOG_BYTES)
        self.reassignment = Reassignment(cluster, "moved")
        self.access = Access(cluster)
        self.schemas = Schemas(cluster)
        self.transactions = Transactions(cluster)
        self.long_transactions = LongTransactions(cluster)

    def start_mirror(self, stream):
        self.source.create(stream.topic)
        stream.start(self.source)
        shutil.copy(self.source.properties, self.cluster.folder / f"mirrors/{stream.topic}.properties")
        self.cluster.run(f"mirror create {stream.topic} --topics {stream.topic} --groups {stream.group}")
        wait_until("records on the source", lambda: stream.progress() > 20)

    def promote(self, stream):
        """Moves the stream from the source to the cluster, where its group continues at the copied offsets."""
        stream.stop()
        self.source.run(f"topic alter {stream.topic} --config read.only=true --yes")
        self.cluster.run(f"mirror sync {stream.topic} --timeout {TIMEOUT_S}s")
        self.cluster.run(f"mirror verify {stream.topic}")
        self.cluster.run(f"mirror promote {stream.topic} --yes --timeout {TIMEOUT_S}s")
        stream.start(self.cluster)
        moved_at = stream.sent
        wait_until("records after the promotion", lambda: stream.progress() > moved_at)
        say(f"  promoted the mirror `{stream.topic}`")

    def counters(self):
        """Returns the numbers that grow while all features work. Fails if an application or a node has failed."""
        self.cluster.check_running()
        counters = {f"records of {it.topic}": it.progress() for it in self.streams}
        counters |= {"transactions": self.transactions.progress(), "denials": self.access.progress()}
        for node in self.cluster.nodes:
            metrics = self.cluster.metrics(node)
            counters |= {f"{name} on node {node}": metrics[name] for name in ACTIVITY}
        for it in self.cluster.query("remote status")["partitions"]:
            counters[f"evictions of {it['topic']}-{it['partition']}"] = it["local_start_offset"]
        return counters

    def await_activity(self, before):
        def is_active():
            self.cluster.run("cluster elect --yes", statuses=(0, UNHEALTHY))
            now = self.counters()
            idle[:] = [name for name in idle if now.get(name, 0) <= before[name]]
            return not idle

        idle = list(before)
        eventually(is_active, interval_s=2)
        same("the idle features", idle, [])

    def verify_records(self):
        """Reads all records again, the evicted ones from the bucket."""
        progress = {stream: stream.progress() for stream in self.streams}
        ended = list(self.transactions.ended)
        # A producer's markers are written before its next transaction can end. The present ones may hide `ended`.
        has_markers = lambda: all(now > then + 1 for now, then in zip(self.transactions.ended, ended, strict=True))
        wait_until("further transactions", lambda: self.transactions.progress() and has_markers())
        self.cluster.run(f"mirror sync live --timeout {TIMEOUT_S}s")
        for stream in self.streams:
            stream.verify(self.cluster, progress[stream])
        self.transactions.verify_tiered(self.cluster, ended)
        compacted = lambda: self.transactions.verify_compacted(self.cluster, ended)
        removed = lambda: max(0, compacted() - self.compacted)
        self.compacted += wait_until("the removal of further records by compaction", removed, interval_s=2)

    def verify_tools(self):
        # The new command line comes last, and stays in use.
        for release in sorted(set(self.cluster.releases.values()), reverse=True):
            self.cluster.binary = BINARIES[release]
            for command in COMMANDS:
                self.cluster.query(command)
        for node in self.cluster.nodes:
            for page in PAGES:
                self.cluster.fetch(node, f"/api/v1/{page}")

    @contextlib.contextmanager
    def phase(self, title, controller=None):
        """Runs the steps of a phase, and then the checks, for which `controller` names the controller's release."""
        cluster = self.cluster
        say(title)
        self.long_transactions.begin()
        self.reassignment.begin()
        yield
        self.reassignment.end()
        if controller:
            cluster.move_controller_to(controller)
        cluster.wait_until_healthy()
        before = self.counters()
        self.access.change()
        self.long_transactions.end()
        self.schemas.evolve(cluster)
        self.await_activity(before)
        self.verify_records()
        self.schemas.verify(cluster)
        self.access.verify()
        self.verify_tools()
        status = cluster.query("cluster status")
        same("the finalized level", status["version"], self.level)
        levels = {node: LEVELS[release] for node, release in cluster.releases.items()}
        same("the levels of the nodes", {it["id"]: it["max_version"] for it in status["nodes"]}, levels)
        releases = ", ".join(cluster.releases.values())
        say(f"  checked at level {self.level} with the nodes {releases}, and the controller {status['controller']}")

    def refuse_early_finalization(self, old_node):
        result = self.cluster.attempt("cluster upgrade")
        require(result.returncode and f"node {old_node} supports" in result.stderr, f"an early finalization: {result}")

    def refuse_old_release(self, node):
        """Starts the old release on a stopped node. It must exit, and write no file but its metadata log."""
        find = ["find", self.cluster.folder / str(node), "-type", "f", "-printf", r"%P %s %C@\n"]
        files = lambda: set(subprocess.check_output(find, text=True).splitlines())
        before = files()
        broker = self.cluster.launch(node, "old")
        wait_until("the exit of the old release", broker.ended)
        require(broker.process.returncode == 1 and "too old for its cluster" in broker.printed(), broker.ending())
        require(not broker.has_started(), "the old release has served clients")
        same("the changed files", {it for it in before ^ files() if not it.startswith("@metadata/")}, set())
        say(f"  node {node}: the old release refuses to start")
        self.cluster.launch(node, "new")
        self.cluster.wait_until_in_sync(node)

    def run(self):
        """Returns the backups that it has taken."""
        cluster = self.cluster
        with self.phase(f"The old release, with {cluster.shards(1)} shards per node"):
            controller = cluster.controller()
            first, second, third = sorted(cluster.nodes, key=lambda node: node == controller)
        backups = [Backup(self, "bucket-of-old-release", restored_by="new")]
        with self.phase("Upgrade one node, and kill a node of each release", controller="old"):
            cluster.restart(first, "new")
            cluster.restart(third, kill=True)
            cluster.restart(first, kill=True)
        with self.phase("Upgrade a second node, and kill the last old one", controller="new"):
            cluster.restart(second, "new")
            cluster.restart(third, kill=True)
            self.refuse_early_finalization(third)
        with self.phase("Kill the new controller, and roll it back"):
            cluster.move_controller_to("new")
            rolled_back = cluster.controller()
            cluster.restart(rolled_back, "old", kill=True)
        with self.phase("Upgrade all nodes, one of them after a kill"):
            cluster.restart(rolled_back, "new")
            cluster.restart(third, "new", kill=True)
        backups.append(Backup(self, "bucket-before-finalizing", restored_by="old"))
        with self.phase("Roll all nodes back"):
            for node in cluster.nodes:
                cluster.restart(node, "old")
        with self.phase("Upgrade all nodes, and finalize while one is stopped"):
            for node in cluster.nodes:
                cluster.restart(node, "new")
            cluster.binary = BINARIES["new"]
            for command in ["upgrade", "features upgrade", f"features set corelog.version={LEVELS['new']}"]:
                plan = cluster.query(f"cluster {command} --dry-run")
                same(f"the notes of `cluster {command}`", (plan["new_grants"], plan["partly_relaxed_topics"]), ([], []))
            cluster.stop(first)
            say(f"  {cluster.run('cluster upgrade --yes').splitlines()[-1]}")
            self.level = LEVELS["new"]
            self.refuse_old_release(first)
        with self.phase("Restart all nodes at the new level"):
            cluster.restart(first)
            cluster.restart(second)
            cluster.kill(third)
            self.refuse_old_release(third)
        backups.append(Backup(self, "bucket-after-finalizing", restored_by="new"))
        self.promote(self.live)
        self.finish()
        return backups

    def finish(self):
        cluster = self.cluster
        self.access.loop.stop()
        self.transactions.stop(cluster)
        for stream in self.streams:
            stream.stop()
        cluster.run("remote verify")
        # Other replicas lead while a node is stopped.
        for node in cluster.nodes:
            cluster.stop(node)
            cluster.run(f"log verify {cluster.folder / str(node)}", through=[])
            for stream in self.streams:
                stream.verify(cluster, stream.sent)
            self.transactions.verify_tiered(cluster, self.transactions.ended)
            self.transactions.verify_compacted(cluster, self.transactions.ended)
            cluster.start(node)
            cluster.wait_until_in_sync(node)
        say(
            f"{PARTITIONS * sum(it.sent for it in self.streams)} records, {sum(self.transactions.ended)} transactions, "
            f"{self.reassignment.count} reassignments and {len(self.schemas.known)} schemas without an error; "
            f"{self.access.denials} writes denied; "
            f"the slowest acknowledgement took {max(it.max_latency_s for it in self.streams):.1f} s"
        )


class Backup:
    """A copy of the running cluster's bucket, and the least that a restore must bring back."""

    def __init__(self, upgrade, name, restored_by):
        cluster = upgrade.cluster
        self.upgrade = upgrade
        self.release = restored_by
        self.records = upgrade.events.progress()
        self.ended = list(upgrade.transactions.ended)
        self.schemas = copy.deepcopy(upgrade.schemas)
        self.offsets = committed_offsets(cluster, upgrade.events.group, "events")
        require(min(self.offsets) > 0, f"the group has the offsets {self.offsets}")
        self.acls = cluster.query("acl list")
        self.cluster_id = cluster.query("cluster status")["cluster_id"]
        status = lambda: {(it["topic"], it["partition"]): it for it in cluster.query("remote status")["partitions"]}
        ends = {key: it["remote_end_offset"] + it["local_only_records"] for key, it in status().items()}
        time.sleep(BACKUP_DELAY_S)
        is_uploaded = lambda: all(it["remote_end_offset"] >= ends[key] for key, it in status().items())
        wait_until("the uploads", is_uploaded, interval_s=1)
        self.bucket = cluster.bucket.copy(name)

    def restore(self):
        folder = self.bucket.folder
        with self.bucket, Nodes(folder.with_name(f"from-{folder.name}"), self.release, bucket=self.bucket) as cluster:
            cluster.run(f"remote restore --confirm {self.cluster_id}")
            for user in ["app", "guest"]:
                cluster.add_user(user)
            cluster.wait_until_healthy()
            cluster.run("remote verify")
            same("the restored ACLs", cluster.query("acl list"), self.acls)
            self.upgrade.access.intrude(cluster)
            self.upgrade.events.verify(cluster, self.records)
            self.upgrade.transactions.verify_tiered(cluster, self.ended)
            offsets = committed_offsets(cluster, self.upgrade.events.group, "events")
            is_recent = all(now >= then for now, then in zip(offsets, self.offsets, strict=True))
            require(is_recent, f"the restored offsets are {offsets}, expected at least {self.offsets}")
            self.schemas.evolve(cluster)
            self.schemas.verify(cluster)
        say(f"The {self.release} release has restored {folder.name}")


def run_in(work):
    with (
        Bucket(work / "bucket") as bucket,
        Nodes(work / "source", "old", size=1) as source,
        Nodes(work / "cluster", "old", bucket=bucket) as cluster,
    ):
        backups = Upgrade(cluster, source).run()
    for backup in backups:
        backup.restore()


def main():
    exit_on_sigterm()
    work = Path(tempfile.mkdtemp(prefix="corelog-mixed-cluster.", dir="/var/tmp"))
    say(f"The logs and the data are in {work}")
    run_in(work)
    shutil.rmtree(work)
    say("mixed-cluster: passed")


if __name__ == "__main__":
    main()
