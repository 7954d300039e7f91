"""Upgrades three stopped nodes of a release that is too old for a rolling upgrade, as server/docs/upgrading.md says.

The real old release writes tiered and compacted topics, transactions, group offsets, users, ACLs and schemas.
"""

import pytest
import tools
from brokers import wait_until
from chaos.test_mixed_cluster import (
    LEVELS,
    PARTITIONS,
    TIERED,
    Access,
    Bucket,
    LongTransactions,
    Nodes,
    Schemas,
    Stream,
    Transactions,
    committed_offsets,
)

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(3600)]


@pytest.mark.parametrize("ending", ["stop", "kill"])
@pytest.mark.parametrize("release", ["0.1.0", "0.2.0"])
def test_a_stopped_cluster_opens_whole(corelog, tmp_path, release, ending):
    tools.conda("minio", "minio-server")
    binaries = {"old": str(tools.saved_build(release) / "corelog"), "new": corelog}
    with Bucket(tmp_path / "bucket") as bucket, Nodes(tmp_path / "cluster", binaries, "old", bucket=bucket) as cluster:
        cluster.add_user("app")
        cluster.run("acl set --user app --producer --consumer --topic * --group * --transactional-id *")
        cluster.create("orders")
        cluster.create("events", *TIERED)
        streams = [Stream("orders", "group-0", protocol="consumer"), Stream("events", "group-1")]
        for stream in streams:
            stream.start_on(cluster)
        schemas = Schemas(cluster)
        schemas.evolve(cluster)
        access = Access(cluster)
        for _ in range(3):
            access.change()
        transactions = Transactions(cluster)
        partitions = lambda: cluster.query("remote status")["partitions"]
        is_evicted = lambda: len(its := partitions()) == 2 * PARTITIONS and all(it["local_start_offset"] for it in its)
        wait_until("the eviction of records", is_evicted, interval_s=2)
        access.loop.stop()
        transactions.stop(cluster)
        for stream in streams:
            stream.drain()
        open_transactions = LongTransactions(cluster)
        open_transactions.begin()
        offsets = lambda: [committed_offsets(cluster, it.group, it.topic) for it in streams]
        old_offsets = offsets()
        assert sum(map(sum, old_offsets)) == sum(it.sent for it in streams)

        for node in cluster.nodes:
            getattr(cluster, ending)(node)
        for node in cluster.nodes:
            cluster.launch(node, "new")
        cluster.binary = corelog
        for node in cluster.nodes:
            cluster.wait_until_in_sync(node)
        cluster.wait_until_healthy()
        assert cluster.query("cluster status")["version"] == LEVELS["old"]
        open_transactions.end()
        for stream in streams:
            stream.verify()
        transactions.verify_tiered(cluster, transactions.ended)
        transactions.verify_compacted(cluster, transactions.ended)
        schemas.verify(cluster)
        access.verify()
        access.intrude(cluster)
        assert offsets() == old_offsets

        cluster.run("cluster upgrade --yes")
        assert cluster.query("cluster status")["version"] == LEVELS["new"]
        schemas.evolve(cluster)
        for stream in streams:
            stream.write(10 * PARTITIONS)
        cluster.run("remote verify")
        # Other replicas lead while a node is stopped.
        for node in cluster.nodes:
            cluster.stop(node)
            cluster.run(f"log verify {cluster.folder / str(node)}", through=[])
            for stream in streams:
                stream.verify_prefix(cluster, stream.sent)
            transactions.verify_tiered(cluster, transactions.ended)
            transactions.verify_compacted(cluster, transactions.ended)
            cluster.start(node)
            cluster.wait_until_in_sync(node)
        schemas.verify(cluster)
