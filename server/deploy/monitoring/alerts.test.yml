# Run with: promtool test rules alerts.test.yml
# Each case has series for which the alert must fire, named "bad", and similar ones for which it must not.
rule_files: [alerts.yml]
tests:
  - name: CorelogNodeDown
    interval: 1m
    input_series:
      - {series: 'up{job="corelog",instance="bad"}', values: '1 0x9'}
      - {series: 'up{job="corelog",instance="good"}', values: '1 1 1 1 1 0 1'}
      - {series: 'up{job="web",instance="unrelated"}', values: '0x9'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="CorelogNodeDown", alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{instance="bad"}', value: 1}

  - name: CorelogBrokerFenced
    interval: 1m
    input_series:
      - {series: 'corelog_fenced_brokers{job="bad",instance="a"}', values: '1x9'}
      - {series: 'corelog_fenced_brokers{job="bad",instance="b"}', values: '1x9'}
      - {series: 'corelog_fenced_brokers{job="good",instance="a"}', values: '0x4 1x4'}
      - {series: 'corelog_fenced_brokers{job="good",instance="b"}', values: '0x4 1x4'}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="CorelogBrokerFenced", alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - {labels: '{job="bad"}', value: 1}

  - name: CorelogBrokerDegraded
    interval: 1m
    input_series:
      - {series: 'corelog_broker_degraded{job="bad",instance="a",broker="2",cause="disk"}', values: '1x9'}
      - {series: 'corelog_broker_degraded{job="bad",instance="b",broker="2",cause="disk"}', values: '0x9'}
      - {series: 'corelog_broker_degraded{job="good",instance="a",broker="1",cause="disk"}', values: '0x9'}
      - {series: 'corelog_broker_degraded{job="good",instance="a",broker="2",cause="operator"}', values: '1x9'}
    promql_expr_test:
      - expr: count by (job, broker, cause) (ALERTS{alertname="CorelogBrokerDegraded", alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{job="bad",broker="2",cause="disk"}', value: 1}

  - name: CorelogBrokerSlow
    interval: 1m
    input_series:
      - {series: 'corelog_broker_slow{job="bad",instance="a",broker="2",cause="network"}', values: '1x9'}
      - {series: 'corelog_broker_degraded{job="bad",instance="b",broker="2",cause="network"}', values: '0x9'}
      - {series: 'corelog_broker_slow{job="good",instance="a",broker="1",cause="disk"}', values: '0x9'}
      - {series: 'corelog_broker_slow{job="good",instance="a",broker="2",cause="disk"}', values: '1x9'}
      - {series: 'corelog_broker_degraded{job="good",instance="a",broker="2",cause="disk"}', values: '1x9'}
    promql_expr_test:
      - expr: count by (job, broker, cause) (ALERTS{alertname="CorelogBrokerSlow", alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{job="bad",broker="2",cause="network"}', value: 1}

  - name: CorelogNotReady
    interval: 1m
    input_series:
      - {series: 'corelog_ready{job="corelog",instance="bad"}', values: '0x9'}
      - {series: 'corelog_ready{job="corelog",instance="good"}', values: '1x4 0x4'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="CorelogNotReady", alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - {labels: '{instance="bad"}', value: 1}

  - name: CorelogNoSingleController
    interval: 1m
    input_series:
      - {series: 'corelog_active_controller{job="bad",instance="a"}', values: '0x9'}
      - {series: 'corelog_active_controller{job="bad",instance="b"}', values: '0x9'}
      - {series: 'corelog_active_controller{job="good",instance="a"}', values: '1x9'}
      - {series: 'corelog_active_controller{job="good",instance="b"}', values: '0x9'}
      - {series: 'corelog_node_info{job="bad",instance="a",mode="cluster"}', values: '1x9'}
      - {series: 'corelog_node_info{job="bad",instance="b",mode="cluster"}', values: '1x9'}
      - {series: 'corelog_node_info{job="good",instance="a",mode="cluster"}', values: '1x9'}
      - {series: 'corelog_node_info{job="good",instance="b",mode="cluster"}', values: '1x9'}
      - {series: 'corelog_active_controller{job="split",instance="a"}', values: '1x9'}
      - {series: 'corelog_active_controller{job="split",instance="b"}', values: '1x9'}
      - {series: 'corelog_node_info{job="split",instance="a",mode="cluster"}', values: '1x9'}
      - {series: 'corelog_node_info{job="split",instance="b",mode="cluster"}', values: '1x9'}
      - {series: 'corelog_active_controller{job="single",instance="a"}', values: '0x9'}
      - {series: 'corelog_node_info{job="single",instance="a",mode="single"}', values: '1x9'}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="CorelogNoSingleController", alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{job="bad"}', value: 1}
          - {labels: '{job="split"}', value: 1}

  - name: CorelogVoteMissing
    interval: 1m
    input_series:
      - {series: 'corelog_vote_missing{job="corelog",instance="bad"}', values: '1x20'}
      - {series: 'corelog_vote_missing{job="corelog",instance="good"}', values: '1x4 0x15'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="CorelogVoteMissing", alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{instance="bad"}', value: 1}

  - name: CorelogOfflinePartitions
    interval: 1m
    input_series:
      - {series: 'corelog_offline_partitions{job="bad",instance="a"}', values: '2x9'}
      - {series: 'corelog_offline_partitions{job="bad",instance="b"}', values: '2x9'}
      - {series: 'corelog_offline_partitions{job="good",instance="a"}', values: '0x4 2 0'}
      - {series: 'corelog_offline_partitions{job="good",instance="b"}', values: '0x9'}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="CorelogOfflinePartitions", alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{job="bad"}', value: 1}

  - name: CorelogUnderMinIsr
    interval: 1m
    input_series:
      - {series: 'corelog_under_min_isr_partitions{job="bad",instance="a"}', values: '0x9'}
      - {series: 'corelog_under_min_isr_partitions{job="bad",instance="b"}', values: '1x9'}
      - {series: 'corelog_under_min_isr_partitions{job="good",instance="a"}', values: '0x9'}
      - {series: 'corelog_under_min_isr_partitions{job="good",instance="b"}', values: '0x9'}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="CorelogUnderMinIsr", alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{job="bad"}', value: 1}

  - name: CorelogUnderReplicated
    interval: 1m
    input_series:
      - {series: 'corelog_under_replicated_partitions{job="bad",instance="a"}', values: '0x20'}
      - {series: 'corelog_under_replicated_partitions{job="bad",instance="b"}', values: '3x20'}
      - {series: 'corelog_under_replicated_partitions{job="good",instance="a"}', values: '0x20'}
      - {series: 'corelog_under_replicated_partitions{job="good",instance="b"}', values: '0x9 3x10'}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="CorelogUnderReplicated", alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{job="bad"}', value: 1}

  - name: CorelogDiskFilling
    interval: 1m
    input_series:
      - {series: 'corelog_dir_free_bytes{job="corelog",instance="bad",dir="/d"}', values: '400-1x90'}
      - {series: 'corelog_dir_free_bytes{job="corelog",instance="good",dir="/d"}', values: '500-1x90'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="CorelogDiskFilling", alertstate="firing"})
        eval_time: 80m
        exp_samples:
          - {labels: '{instance="bad"}', value: 1}

  - name: CorelogSlowFlush
    interval: 1m
    input_series:
      - {series: 'corelog_dir_flush_seconds_bucket{job="corelog",instance="bad",dir="/d",le="0.01"}', values: '0+950x30'}
      - {series: 'corelog_dir_flush_seconds_bucket{job="corelog",instance="bad",dir="/d",le="1"}', values: '0+1000x30'}
      - {series: 'corelog_dir_flush_seconds_bucket{job="corelog",instance="bad",dir="/d",le="+Inf"}', values: '0+1000x30'}
      - {series: 'corelog_dir_flush_seconds_bucket{job="corelog",instance="good",dir="/d",le="0.01"}', values: '0+995x30'}
      - {series: 'corelog_dir_flush_seconds_bucket{job="corelog",instance="good",dir="/d",le="1"}', values: '0+1000x30'}
      - {series: 'corelog_dir_flush_seconds_bucket{job="corelog",instance="good",dir="/d",le="+Inf"}', values: '0+1000x30'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="CorelogSlowFlush", alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{instance="bad"}', value: 1}

  - name: CorelogCorruptRecords
    interval: 1m
    input_series:
      - {series: 'corelog_corrupt_ranges{job="corelog",instance="bad"}', values: '0 0 1'}
      - {series: 'corelog_corrupt_ranges{job="corelog",instance="good"}', values: '0 1 0'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="CorelogCorruptRecords", alertstate="firing"})
        eval_time: 2m
        exp_samples:
          - {labels: '{instance="bad"}', value: 1}

  - name: CorelogCorruptionRepaired
    interval: 1m
    input_series:
      - {series: 'corelog_repaired_ranges_total{job="corelog",instance="bad"}', values: '0x80 1x9'}
      - {series: 'corelog_repaired_ranges_total{job="corelog",instance="good"}', values: '0 1x90'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="CorelogCorruptionRepaired", alertstate="firing"})
        eval_time: 85m
        exp_samples:
          - {labels: '{instance="bad"}', value: 1}

  - name: CorelogLagRising
    interval: 1m
    input_series:
      - {series: 'corelog_group_lag_seconds{job="corelog",instance="a",group="bad",topic="t"}', values: '300+30x30'}
      - {series: 'corelog_group_lag_seconds{job="corelog",instance="a",group="falling",topic="t"}', values: '3000-30x30'}
      - {series: 'corelog_group_lag_seconds{job="corelog",instance="a",group="small",topic="t"}', values: '0+5x30'}
    promql_expr_test:
      - expr: count by (group) (ALERTS{alertname="CorelogLagRising", alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{group="bad"}', value: 1}

  - name: CorelogLagNearRetention
    interval: 1m
    input_series:
      - {series: 'corelog_group_lag_retention_ratio{job="corelog",instance="a",group="bad",topic="t"}', values: '0.85x9'}
      - {series: 'corelog_group_lag_retention_ratio{job="corelog",instance="a",group="good",topic="t"}', values: '0.75x9'}
    promql_expr_test:
      - expr: count by (group) (ALERTS{alertname="CorelogLagNearRetention", alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - {labels: '{group="bad"}', value: 1}

  - name: CorelogHangingTransaction
    interval: 1m
    input_series:
      - {series: 'corelog_oldest_open_transaction_seconds{job="corelog",instance="bad"}', values: '0+60x30'}
      - {series: 'corelog_oldest_open_transaction_seconds{job="corelog",instance="good"}', values: '0+60x15 0+60x15'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="CorelogHangingTransaction", alertstate="firing"})
        eval_time: 25m
        exp_samples:
          - {labels: '{instance="bad"}', value: 1}

  - name: CorelogCoreStalled
    interval: 1m
    input_series:
      - {series: 'corelog_core_stall_seconds{job="corelog",instance="bad",core="0"}', values: '1 1 40'}
      - {series: 'corelog_core_stall_seconds{job="corelog",instance="good",core="0"}', values: '1 1 1'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="CorelogCoreStalled", alertstate="firing"})
        eval_time: 2m
        exp_samples:
          - {labels: '{instance="bad"}', value: 1}

  - name: CorelogCoreSaturated
    interval: 1m
    input_series:
      - {series: 'corelog_core_busy_seconds_total{job="corelog",instance="bad",core="0"}', values: '0+57x30'}
      - {series: 'corelog_core_busy_seconds_total{job="corelog",instance="good",core="0"}', values: '0+50x30'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="CorelogCoreSaturated", alertstate="firing"})
        eval_time: 25m
        exp_samples:
          - {labels: '{instance="bad"}', value: 1}

  - name: CorelogSigningKeysMissing
    interval: 1m
    input_series:
      - {series: 'corelog_oauth_signing_keys{job="corelog",instance="bad",listener="SASL_SSL"}', values: '0x9'}
      - {series: 'corelog_oauth_signing_keys{job="corelog",instance="good",listener="SASL_SSL"}', values: '0 2x8'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="CorelogSigningKeysMissing", alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{instance="bad"}', value: 1}

  - name: CorelogCertificateExpiring
    interval: 1m
    input_series:
      - {series: 'corelog_certificate_expiry_timestamp_seconds{job="corelog",instance="bad",listener="SSL"}', values: '1123200x9'}
      - {series: 'corelog_certificate_expiry_timestamp_seconds{job="corelog",instance="good",listener="SSL"}', values: '1296000x9'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="CorelogCertificateExpiring", alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{instance="bad"}', value: 1}

  - name: CorelogLimitNearlyReached
    interval: 1m
    input_series:
      - {series: 'corelog_limit_used{job="corelog",instance="bad",limit="connections"}', values: '81x9'}
      - {series: 'corelog_limit_used{job="corelog",instance="good",limit="connections"}', values: '79x9'}
      - {series: 'corelog_limit_capacity{job="corelog",instance="bad",limit="connections"}', values: '100x9'}
      - {series: 'corelog_limit_capacity{job="corelog",instance="good",limit="connections"}', values: '100x9'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="CorelogLimitNearlyReached", alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - {labels: '{instance="bad"}', value: 1}

  - name: CorelogLimitReached
    interval: 1m
    input_series:
      - {series: 'corelog_limit_reached_total{job="corelog",instance="bad",limit="connections"}', values: '0+1x20'}
      - {series: 'corelog_limit_reached_total{job="corelog",instance="good",limit="connections"}', values: '0 7x20'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="CorelogLimitReached", alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{instance="bad"}', value: 1}

  - name: CorelogMirrorStopped
    interval: 1m
    input_series:
      - {series: 'corelog_mirror_partitions{job="corelog",instance="a",mirror="bad",state="stopped"}', values: '1x9'}
      - {series: 'corelog_mirror_partitions{job="corelog",instance="a",mirror="good",state="stopped"}', values: '0x9'}
      - {series: 'corelog_mirror_partitions{job="corelog",instance="a",mirror="good",state="mirroring"}', values: '6x9'}
    promql_expr_test:
      - expr: count by (mirror) (ALERTS{alertname="CorelogMirrorStopped", alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{mirror="bad"}', value: 1}

  - name: CorelogMirrorSourceSilent
    interval: 1m
    input_series:
      - {series: 'corelog_mirror_source_silent_seconds{job="corelog",instance="a",mirror="bad"}', values: '61x3 stale'}
      - {series: 'corelog_mirror_source_silent_seconds{job="corelog",instance="b",mirror="bad"}', values: '_x4 61x9'}
      - {series: 'corelog_mirror_paused{job="corelog",instance="b",mirror="bad"}', values: '_x4 0x9'}
      - {series: 'corelog_mirror_source_silent_seconds{job="corelog",instance="a",mirror="good"}', values: '59x9'}
      - {series: 'corelog_mirror_source_silent_seconds{job="corelog",instance="a",mirror="paused"}', values: '61x9'}
      - {series: 'corelog_mirror_paused{job="corelog",instance="a",mirror="paused"}', values: '1x9'}
    promql_expr_test:
      - expr: count by (mirror) (ALERTS{alertname="CorelogMirrorSourceSilent", alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{mirror="bad"}', value: 1}

  - name: CorelogMirrorLagging
    interval: 1m
    input_series:
      - {series: 'corelog_mirror_lag_seconds{job="corelog",instance="a",mirror="bad"}', values: '301x3 stale'}
      - {series: 'corelog_mirror_lag_seconds{job="corelog",instance="b",mirror="bad"}', values: '_x4 301x9'}
      - {series: 'corelog_mirror_paused{job="corelog",instance="b",mirror="bad"}', values: '_x4 0x9'}
      - {series: 'corelog_mirror_lag_seconds{job="corelog",instance="a",mirror="good"}', values: '299x9'}
      - {series: 'corelog_mirror_lag_seconds{job="corelog",instance="a",mirror="paused"}', values: '301x9'}
      - {series: 'corelog_mirror_paused{job="corelog",instance="a",mirror="paused"}', values: '1x9'}
      - {series: 'corelog_mirror_lag_seconds{job="corelog",instance="a",mirror="silent"}', values: '301x9'}
      - {series: 'corelog_mirror_source_silent_seconds{job="corelog",instance="a",mirror="silent"}', values: '301x9'}
    promql_expr_test:
      - expr: count by (mirror) (ALERTS{alertname="CorelogMirrorLagging", alertstate="firing"})
        eval_time: 7m
        exp_samples:
          - {labels: '{mirror="bad"}', value: 1}

  - name: CorelogMirrorGroupOffsetsOld
    interval: 1m
    input_series:
      - {series: 'corelog_mirror_group_offsets_age_seconds{job="corelog",instance="a",mirror="bad"}', values: '601x3 stale'}
      - {series: 'corelog_mirror_group_offsets_age_seconds{job="corelog",instance="b",mirror="bad"}', values: '_x4 601x9'}
      - {series: 'corelog_mirror_paused{job="corelog",instance="b",mirror="bad"}', values: '_x4 0x9'}
      - {series: 'corelog_mirror_group_offsets_age_seconds{job="corelog",instance="a",mirror="good"}', values: '599x9'}
      - {series: 'corelog_mirror_group_offsets_age_seconds{job="corelog",instance="a",mirror="paused"}', values: '601x9'}
      - {series: 'corelog_mirror_paused{job="corelog",instance="a",mirror="paused"}', values: '1x9'}
      - {series: 'corelog_mirror_group_offsets_age_seconds{job="corelog",instance="a",mirror="silent"}', values: '601x9'}
      - {series: 'corelog_mirror_source_silent_seconds{job="corelog",instance="a",mirror="silent"}', values: '601x9'}
    promql_expr_test:
      - expr: count by (mirror) (ALERTS{alertname="CorelogMirrorGroupOffsetsOld", alertstate="firing"})
        eval_time: 7m
        exp_samples:
          - {labels: '{mirror="bad"}', value: 1}

  - name: CorelogMirrorSourceSilent after a restart
    interval: 1m
    input_series:
      - {series: 'corelog_mirror_source_silent_seconds{job="corelog",instance="a",mirror="bad"}', values: '61x5 0+60x5'}
    promql_expr_test:
      - expr: count by (mirror) (ALERTS{alertname="CorelogMirrorSourceSilent", alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - {labels: '{mirror="bad"}', value: 1}

  - name: CorelogMirrorPaused
    interval: 1m
    input_series:
      - {series: 'corelog_mirror_paused{job="corelog",instance="a",mirror="bad"}', values: '1x70'}
      - {series: 'corelog_mirror_source_silent_seconds{job="corelog",instance="a",mirror="bad"}', values: '1x70'}
      - {series: 'corelog_mirror_paused{job="corelog",instance="a",mirror="brief"}', values: '0x30 1x39'}
      - {series: 'corelog_mirror_source_silent_seconds{job="corelog",instance="a",mirror="brief"}', values: '1x70'}
      - {series: 'corelog_mirror_paused{job="corelog",instance="a",mirror="finished"}', values: '1x70'}
    promql_expr_test:
      - expr: count by (mirror) (ALERTS{alertname="CorelogMirrorPaused", alertstate="firing"})
        eval_time: 65m
        exp_samples:
          - {labels: '{mirror="bad"}', value: 1}

  - name: CorelogMirrorIncomplete
    interval: 1m
    input_series:
      - {series: 'corelog_mirror_ignored_topics{job="corelog",instance="a",mirror="bad"}', values: '1x20'}
      - {series: 'corelog_mirror_problems{job="corelog",instance="a",mirror="bad"}', values: '0x20'}
      - {series: 'corelog_mirror_source_silent_seconds{job="corelog",instance="a",mirror="bad"}', values: '1x20'}
      - {series: 'corelog_mirror_ignored_topics{job="corelog",instance="a",mirror="silent"}', values: '0x20'}
      - {series: 'corelog_mirror_problems{job="corelog",instance="a",mirror="silent"}', values: '1x20'}
      - {series: 'corelog_mirror_source_silent_seconds{job="corelog",instance="a",mirror="silent"}', values: '61x20'}
      - {series: 'corelog_mirror_ignored_topics{job="corelog",instance="a",mirror="finished"}', values: '1x20'}
      - {series: 'corelog_mirror_problems{job="corelog",instance="a",mirror="finished"}', values: '0x20'}
    promql_expr_test:
      - expr: count by (mirror) (ALERTS{alertname="CorelogMirrorIncomplete", alertstate="firing"})
        eval_time: 18m
        exp_samples:
          - {labels: '{mirror="bad"}', value: 1}

  - name: CorelogMirrorSkippedOffsets
    interval: 1m
    input_series:
      - {series: 'corelog_mirror_skipped_offsets{job="corelog",instance="a",mirror="bad"}', values: '0x69 40x9'}
      - {series: 'corelog_mirror_skipped_offsets{job="corelog",instance="a",mirror="earlier"}', values: '0 40x79'}
      - {series: 'corelog_mirror_skipped_offsets{job="corelog",instance="a",mirror="resynced"}', values: '40x69 0x9'}
      - {series: 'corelog_mirror_skipped_offsets{job="corelog",instance="a",mirror="moved"}', values: '40x69 stale'}
      - {series: 'corelog_mirror_skipped_offsets{job="corelog",instance="b",mirror="moved"}', values: '_x70 40x9'}
    promql_expr_test:
      - expr: count by (mirror) (ALERTS{alertname="CorelogMirrorSkippedOffsets", alertstate="firing"})
        eval_time: 75m
        exp_samples:
          - {labels: '{mirror="bad"}', value: 1}

  - name: CorelogNoNodes
    interval: 1m
    input_series:
      - {series: 'up{job="corelog-bad",instance="a"}', values: '1 1 stale'}
      - {series: 'corelog_ready{job="corelog-bad",instance="a"}', values: '1 1 stale'}
      - {series: 'up{job="corelog",instance="a"}', values: '1x19 stale'}
      - {series: 'corelog_ready{job="corelog",instance="a"}', values: '1x19 stale'}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="CorelogNoNodes", alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{job="corelog-bad"}', value: 1}
      - expr: count(ALERTS{alertname="CorelogNoNodes", alertstate="firing"})
        eval_time: 2h
        exp_samples:
          - {labels: '{}', value: 1}

  - name: CorelogMetadataStale
    interval: 1m
    input_series:
      - {series: 'corelog_metadata_current{job="corelog",instance="cut-off"}', values: '0x9'}
      - {series: 'corelog_metadata_current{job="corelog",instance="behind"}', values: '1x9'}
      - {series: 'corelog_metadata_lag_entries{job="corelog",instance="behind"}', values: '3x9'}
      - {series: 'corelog_metadata_current{job="corelog",instance="good"}', values: '1x6 0 1'}
      - {series: 'corelog_metadata_lag_entries{job="corelog",instance="good"}', values: '0x9'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="CorelogMetadataStale", alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - {labels: '{instance="cut-off"}', value: 1}
          - {labels: '{instance="behind"}', value: 1}

  - name: CorelogCompactionBlocked
    interval: 1m
    input_series:
      - {series: 'corelog_uncleanable_partitions{job="corelog",instance="bad"}', values: '1x20'}
      - {series: 'corelog_uncleanable_partitions{job="corelog",instance="good"}', values: '0x15 1x4'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="CorelogCompactionBlocked", alertstate="firing"})
        eval_time: 18m
        exp_samples:
          - {labels: '{instance="bad"}', value: 1}

  - name: CorelogRemoteStalled
    interval: 1m
    input_series:
      - {series: 'corelog_remote_stalled_partitions{job="corelog",instance="bad"}', values: '1x20'}
      - {series: 'corelog_remote_stalled_partitions{job="corelog",instance="good"}', values: '0x15 1x4'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="CorelogRemoteStalled", alertstate="firing"})
        eval_time: 18m
        exp_samples:
          - {labels: '{instance="bad"}', value: 1}

  - name: CorelogRemoteTaskFailing
    interval: 1m
    input_series:
      - {series: 'corelog_remote_task_failing{job="corelog",instance="bad",task="backup"}', values: '1x20'}
      - {series: 'corelog_remote_task_failing{job="corelog",instance="good",task="backup"}', values: '0x15 1x4'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="CorelogRemoteTaskFailing", alertstate="firing"})
        eval_time: 18m
        exp_samples:
          - {labels: '{instance="bad"}', value: 1}

  - name: CorelogDeadLettersStalled
    interval: 1m
    input_series:
      - {series: 'corelog_dead_letter_stalled_partitions{job="corelog",instance="bad"}', values: '1x20'}
      - {series: 'corelog_dead_letter_stalled_partitions{job="corelog",instance="good"}', values: '0x15 1x4'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="CorelogDeadLettersStalled", alertstate="firing"})
        eval_time: 18m
        exp_samples:
          - {labels: '{instance="bad"}', value: 1}

  - name: CorelogUploadLagRising
    interval: 1m
    input_series:
      - {series: 'corelog_remote_upload_lag_seconds{job="corelog",instance="bad"}', values: '0+30x60'}
      - {series: 'corelog_remote_upload_lag_seconds{job="corelog",instance="delayed"}', values: '0x30 3600x30'}
      - {series: 'corelog_remote_upload_lag_seconds{job="corelog",instance="catching-up"}', values: '9000-60x60'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="CorelogUploadLagRising", alertstate="firing"})
        eval_time: 55m
        exp_samples:
          - {labels: '{instance="bad"}', value: 1}

  - name: CorelogLagUnknown
    interval: 1m
    input_series:
      - {series: 'corelog_group_lag_unknown_partitions{job="corelog",instance="a",group="bad",topic="t"}', values: '1x9'}
      - {series: 'corelog_group_lag_unknown_partitions{job="corelog",instance="a",group="good",topic="t"}', values: '0x9'}
      - {series: 'corelog_group_lag_unknown_partitions{job="corelog",instance="a",group="moved",topic="t"}', values: '6x9'}
      - {series: 'corelog_group_lag_unknown_partitions{job="corelog",instance="b",group="moved",topic="t"}', values: '0x9'}
    promql_expr_test:
      - expr: count by (group) (ALERTS{alertname="CorelogLagUnknown", alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - {labels: '{group="bad"}', value: 1}

  - name: CorelogFileDescriptorsLow
    interval: 1m
    input_series:
      - {series: 'process_open_fds{job="corelog",instance="bad"}', values: '91x9'}
      - {series: 'process_max_fds{job="corelog",instance="bad"}', values: '100x9'}
      - {series: 'process_open_fds{job="corelog",instance="good"}', values: '89x9'}
      - {series: 'process_max_fds{job="corelog",instance="good"}', values: '100x9'}
      - {series: 'process_open_fds{job="corelog",instance="other-program"}', values: '91x9'}
      - {series: 'process_max_fds{job="corelog",instance="other-program"}', values: '100x9'}
      - {series: 'corelog_ready{job="corelog",instance="bad"}', values: '1x9'}
      - {series: 'corelog_ready{job="corelog",instance="good"}', values: '1x9'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="CorelogFileDescriptorsLow", alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - {labels: '{instance="bad"}', value: 1}

  - name: An outage of two hours resolves no alert on a lasting condition, and the repair resolves all
    interval: 1m
    input_series:
      - {series: 'up{job="corelog",instance="a"}', values: '1x69 0x119 1x19'}
      - {series: 'corelog_fenced_brokers{job="corelog",instance="a"}', values: '1x69 stale _x119 0x19'}
      - {series: 'corelog_broker_degraded{job="corelog",instance="a",broker="1",cause="disk"}', values: '1x69 stale _x119 0x19'}
      - {series: 'corelog_broker_slow{job="corelog",instance="a",broker="2",cause="disk"}', values: '1x69 stale _x119 0x19'}
      - {series: 'corelog_active_controller{job="corelog",instance="a"}', values: '0x69 stale _x119 1x19'}
      - {series: 'corelog_node_info{job="corelog",instance="a",mode="cluster"}', values: '1x69 stale _x119 1x19'}
      - {series: 'corelog_vote_missing{job="corelog",instance="a"}', values: '1x69 stale _x119 0x19'}
      - {series: 'corelog_offline_partitions{job="corelog",instance="a"}', values: '1x69 stale _x119 0x19'}
      - {series: 'corelog_under_min_isr_partitions{job="corelog",instance="a"}', values: '1x69 stale _x119 0x19'}
      - {series: 'corelog_under_replicated_partitions{job="corelog",instance="a"}', values: '1x69 stale _x119 0x19'}
      - {series: 'corelog_corrupt_ranges{job="corelog",instance="a"}', values: '1x69 stale _x119 0x19'}
      - {series: 'corelog_uncleanable_partitions{job="corelog",instance="a"}', values: '1x69 stale _x119 0x19'}
      - {series: 'corelog_remote_stalled_partitions{job="corelog",instance="a"}', values: '1x69 stale _x119 0x19'}
      - {series: 'corelog_remote_task_failing{job="corelog",instance="a",task="read"}', values: '1x69 stale _x119 0x19'}
      - {series: 'corelog_remote_upload_lag_seconds{job="corelog",instance="a"}', values: '0+60x69 stale _x119 0x19'}
      - {series: 'corelog_dir_free_bytes{job="corelog",instance="a",dir="/d"}', values: '100-1x69 stale _x119 1000x19'}
      - {series: 'corelog_group_lag_seconds{job="corelog",instance="a",group="g",topic="t"}', values: '300+60x69 stale _x119 0x19'}
      - {series: 'corelog_group_lag_retention_ratio{job="corelog",instance="a",group="g",topic="t"}', values: '0.9x69 stale _x119 0x19'}
      - {series: 'corelog_group_lag_unknown_partitions{job="corelog",instance="a",group="h",topic="t"}', values: '1x69 stale _x119 0x19'}
      - {series: 'corelog_dead_letter_stalled_partitions{job="corelog",instance="a"}', values: '1x69 stale _x119 0x19'}
      - {series: 'corelog_oldest_open_transaction_seconds{job="corelog",instance="a"}', values: '1500x69 stale _x119 0x19'}
      - {series: 'corelog_certificate_expiry_timestamp_seconds{job="corelog",instance="a",listener="SSL"}', values: '0x69 stale _x119 99999999x19'}
      - {series: 'corelog_oauth_signing_keys{job="corelog",instance="a",listener="SASL_SSL"}', values: '0x69 stale _x119 1x19'}
      - {series: 'corelog_mirror_paused{job="corelog",instance="a",mirror="m"}', values: '0x69 stale _x119 0x19'}
      - {series: 'corelog_mirror_partitions{job="corelog",instance="a",mirror="m",state="stopped"}', values: '1x69 stale _x119 0x19'}
      - {series: 'corelog_mirror_lag_seconds{job="corelog",instance="a",mirror="m"}', values: '400x69 stale _x119 0x19'}
      - {series: 'corelog_mirror_group_offsets_age_seconds{job="corelog",instance="a",mirror="m"}', values: '700x69 stale _x119 0x19'}
      - {series: 'corelog_mirror_source_silent_seconds{job="corelog",instance="a",mirror="m"}', values: '1x69 stale _x119 1x19'}
      - {series: 'corelog_mirror_problems{job="corelog",instance="a",mirror="m"}', values: '1x69 stale _x119 0x19'}
      - {series: 'corelog_mirror_ignored_topics{job="corelog",instance="a",mirror="m"}', values: '0x69 stale _x119 0x19'}
      - {series: 'corelog_mirror_skipped_offsets{job="corelog",instance="a",mirror="m"}', values: '0+1x69 stale _x119 0x19'}
      - {series: 'corelog_mirror_paused{job="corelog",instance="a",mirror="paused"}', values: '1x69 stale _x119 0x19'}
      - {series: 'corelog_mirror_source_silent_seconds{job="corelog",instance="a",mirror="paused"}', values: '1x69 stale _x119 1x19'}
      - {series: 'corelog_mirror_paused{job="corelog",instance="a",mirror="silent"}', values: '0x69 stale _x119 0x19'}
      - {series: 'corelog_mirror_source_silent_seconds{job="corelog",instance="a",mirror="silent"}', values: '99x69 stale _x119 1x19'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertname!~"CorelogNo(Nodes|deDown)", alertstate="firing"})
        eval_time: 185m
        exp_samples:
          - {labels: '{alertname="CorelogBrokerFenced"}', value: 1}
          - {labels: '{alertname="CorelogBrokerDegraded"}', value: 1}
          - {labels: '{alertname="CorelogBrokerSlow"}', value: 1}
          - {labels: '{alertname="CorelogNoSingleController"}', value: 1}
          - {labels: '{alertname="CorelogVoteMissing"}', value: 1}
          - {labels: '{alertname="CorelogOfflinePartitions"}', value: 1}
          - {labels: '{alertname="CorelogUnderMinIsr"}', value: 1}
          - {labels: '{alertname="CorelogUnderReplicated"}', value: 1}
          - {labels: '{alertname="CorelogDiskFilling"}', value: 1}
          - {labels: '{alertname="CorelogCorruptRecords"}', value: 1}
          - {labels: '{alertname="CorelogCompactionBlocked"}', value: 1}
          - {labels: '{alertname="CorelogRemoteStalled"}', value: 1}
          - {labels: '{alertname="CorelogRemoteTaskFailing"}', value: 1}
          - {labels: '{alertname="CorelogUploadLagRising"}', value: 1}
          - {labels: '{alertname="CorelogLagRising"}', value: 1}
          - {labels: '{alertname="CorelogLagNearRetention"}', value: 1}
          - {labels: '{alertname="CorelogLagUnknown"}', value: 1}
          - {labels: '{alertname="CorelogDeadLettersStalled"}', value: 1}
          - {labels: '{alertname="CorelogHangingTransaction"}', value: 1}
          - {labels: '{alertname="CorelogCertificateExpiring"}', value: 1}
          - {labels: '{alertname="CorelogSigningKeysMissing"}', value: 1}
          - {labels: '{alertname="CorelogMirrorStopped"}', value: 1}
          - {labels: '{alertname="CorelogMirrorSourceSilent"}', value: 1}
          - {labels: '{alertname="CorelogMirrorLagging"}', value: 1}
          - {labels: '{alertname="CorelogMirrorGroupOffsetsOld"}', value: 1}
          - {labels: '{alertname="CorelogMirrorPaused"}', value: 1}
          - {labels: '{alertname="CorelogMirrorIncomplete"}', value: 1}
          - {labels: '{alertname="CorelogMirrorSkippedOffsets"}', value: 1}
      - expr: count by (alertname) (ALERTS{alertname!~"CorelogNo(Nodes|deDown)", alertstate="firing"})
        eval_time: 200m
        exp_samples: []

  - name: A lag alert lasts while a partition is unknown and afterwards, but ends with its group
    interval: 1m
    input_series:
      - {series: 'up{job="corelog",instance="a"}', values: '1x59'}
      - {series: 'up{job="corelog",instance="failed"}', values: '0x59'}
      - {series: 'corelog_leader_partitions{job="corelog",instance="a"}', values: '6x59'}
      - {series: 'corelog_cluster_partitions{job="corelog",instance="a"}', values: '6x59'}
      - {series: 'corelog_group_lag_seconds{job="corelog",instance="a",group="unknown",topic="t"}', values: '300+60x19 stale _x19 2700+60x19'}
      - {series: 'corelog_group_lag_retention_ratio{job="corelog",instance="a",group="unknown",topic="t"}', values: '0.9x19 stale _x19 0.9x19'}
      - {series: 'corelog_group_lag_unknown_partitions{job="corelog",instance="a",group="unknown",topic="t"}', values: '0x19 1x19 0x19'}
      - {series: 'corelog_group_lag_seconds{job="corelog",instance="a",group="deleted",topic="t"}', values: '300+60x19 stale'}
      - {series: 'corelog_group_lag_retention_ratio{job="corelog",instance="a",group="deleted",topic="t"}', values: '0.9x19 stale'}
      - {series: 'corelog_group_lag_unknown_partitions{job="corelog",instance="a",group="deleted",topic="t"}', values: '0x19 stale'}
    promql_expr_test:
      - expr: count by (group) (ALERTS{alertname="CorelogLagRising", alertstate="firing"})
        eval_time: 35m
        exp_samples:
          - {labels: '{group="unknown"}', value: 1}
      - expr: count by (group) (ALERTS{alertname="CorelogLagRising", alertstate="firing"})
        eval_time: 44m
        exp_samples:
          - {labels: '{group="unknown"}', value: 1}
      - expr: count by (group) (ALERTS{alertname="CorelogLagNearRetention", alertstate="firing"})
        eval_time: 35m
        exp_samples:
          - {labels: '{group="unknown"}', value: 1}
      - expr: count by (group) (ALERTS{alertname="CorelogLagNearRetention", alertstate="firing"})
        eval_time: 44m
        exp_samples:
          - {labels: '{group="unknown"}', value: 1}

  - name: A node that is cut off from the quorum resolves no alert
    interval: 1m
    input_series:
      - {series: 'up{job="corelog",instance="a"}', values: '1x29'}
      - {series: 'corelog_metadata_current{job="corelog",instance="a"}', values: '1x9 0x19'}
      - {series: 'corelog_under_min_isr_partitions{job="corelog",instance="a"}', values: '2x9 stale'}
      - {series: 'corelog_remote_stalled_partitions{job="corelog",instance="a"}', values: '2x14 0x14'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="CorelogRemoteStalled", alertstate="firing"})
        eval_time: 25m
        exp_samples:
          - {labels: '{instance="a"}', value: 1}
      - expr: count by (job) (ALERTS{alertname="CorelogUnderMinIsr", alertstate="firing"})
        eval_time: 25m
        exp_samples:
          - {labels: '{job="corelog"}', value: 1}
    alert_rule_test:
      - alertname: CorelogUnderMinIsr
        eval_time: 5m
        exp_alerts:
          - exp_labels: {job: corelog, severity: critical}
            exp_annotations:
              summary: corelog has 2 partitions that reject acks=all.
              runbook: troubleshooting.md#corelogunderminisr
      - alertname: CorelogUnderMinIsr
        eval_time: 25m
        exp_alerts:
          - exp_labels: {job: corelog, severity: critical}
            exp_annotations:
              summary: corelog has partitions that reject acks=all.
              runbook: troubleshooting.md#corelogunderminisr
