//! Nodes that find each other through bootstrap servers (KIP-853).

use engine_runtime::io::sim::{CrashKind, Faults};

use super::Cluster;
use crate::cluster::ms;

fn formatted(seed: u64, standalone: &[usize]) -> Cluster {
    Cluster { standalone: Some(standalone.iter().copied().collect()), ..Cluster::new(seed, 3, Faults::none()) }
}

fn has_cluster(cluster: &Cluster, id: usize) -> bool {
    !cluster.nodes[id].member.image().cluster_id.is_empty()
}

#[test]
fn two_standalone_nodes_form_no_cluster() {
    let mut cluster = formatted(1, &[0, 2]);
    (0..3).for_each(|id| cluster.start(id));
    cluster.run_for(ms(10_000));
    assert!(!(0..3).any(|id| has_cluster(&cluster, id)));
}

#[test]
fn a_standalone_node_on_a_new_disk_joins_its_former_cluster() {
    for seed in 0..4 {
        let mut cluster = formatted(seed, &[0]);
        for id in 0..3 {
            cluster.run_for(ms(3_000));
            assert!(!has_cluster(&cluster, 0), "a cluster has formed before all servers were heard");
            cluster.start(id);
        }
        cluster.wait_for("a cluster", ms(5_000), Cluster::is_healthy);
        (1..3).for_each(|id| assert_eq!(cluster.toggle_voter(0, id), Ok(())));
        cluster.run_for(ms(1_000));
        let id = cluster.nodes[0].member.image().cluster_id.clone();
        cluster.nodes.iter().for_each(|node| cluster.world.crash(node.machine, CrashKind::Kill));
        cluster.nodes[0].directory = "/b".to_owned();
        cluster.start(0);
        cluster.run_for(ms(10_000));
        assert!(!has_cluster(&cluster, 0), "a second cluster has formed");
        (1..3).for_each(|id| cluster.start(id));
        cluster.wait_for("the old cluster", ms(15_000), Cluster::is_healthy);
        assert_eq!(cluster.nodes[0].member.image().cluster_id, id);
    }
}

#[cfg(feature = "planted")]
#[test]
#[should_panic(expected = "a cluster has formed")]
fn planted_bootstrap_without_witnesses_is_found() {
    engine_runtime::planted::plant(Some(engine_runtime::planted::Bug::BootstrapWithoutWitnesses));
    a_standalone_node_on_a_new_disk_joins_its_former_cluster();
}
