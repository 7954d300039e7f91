//! The age of lag after a restore.

use super::*;

#[test]
fn restored_records_keep_their_append_times() {
    let mut tiered = Tiered::new(117, 1);
    tiered.produce(0..4);
    tiered.await_eviction(3);
    tiered.commit(2);
    tiered.await_backup(r#""offset":2"#);
    tiered.await_backup(&format!(r#""name":"{TOPIC}""#));
    let old_id = fs::read_to_string(&tiered.objects("owner/")[0]).expect("a marker holds the cluster id");
    tiered.cluster.lose_disk(0);
    tiered.start();
    let (status, output) = tiered.remote(&["restore", "--confirm", &old_id]);
    assert_eq!(status, 0, "{output}");
    let address = tiered.cluster.client_address(0).to_string();
    // Without an append time, the age would remain 0.
    await_some("the age of the restored record", || {
        let described = tiered.cluster.output(&["group", "describe", GROUP, "--json", "-b", &address]);
        let described: Value = serde_json::from_slice(&described.stdout).expect("JSON");
        let partition = &described["partitions"][0];
        assert_eq!(partition["lag"], 1, "{partition}");
        partition["age_ms"].as_u64().filter(|age_ms| *age_ms > 0)
    });
}
