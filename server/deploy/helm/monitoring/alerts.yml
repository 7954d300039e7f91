# Prometheus alert rules for Corelog. Each has an entry in server/docs/troubleshooting.md and a case in alerts.test.yml.
# Scrape each cluster as one job whose name contains "corelog".
#
# An unknown value has no sample, and that would resolve its alert. So an alert on a lasting condition ends with a line
# that holds it, pending or firing, until its metric is back. A held alert has the value 0, which its summary omits.
# keep_firing_for covers the seconds in which the next leader has not measured anything yet.
groups:
  - name: corelog
    interval: 15s
    rules:
      # Exists while some partition has no leader that reports. Failed nodes whose partitions have moved do not count.
      - record: job:corelog_outage
        expr: |-
          group by (job) (
            up{job=~".*corelog.*"} == 0 or corelog_metadata_current == 0 or corelog_offline_partitions > 0
            or max_over_time(corelog_ready[1h]) unless on (job) corelog_ready
          ) unless sum by (job) (corelog_leader_partitions) >= min by (job) (corelog_cluster_partitions)
      - record: alert:corelog_held_in_outage
        expr: 0 * group without (alertstate) (ALERTS{alertname=~"Corelog.+"} and on (job) job:corelog_outage)
      - record: alert:corelog_held_while_down
        expr: |-
          0 * group without (alertstate) (
            ALERTS{alertname=~"Corelog.+"} and on (job, instance) up{job=~".*corelog.*"} == 0
          )

      - alert: CorelogNodeDown
        expr: up{job=~".*corelog.*"} == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: >-
            Node {{ $labels.instance }} does not answer scrapes.
          runbook: troubleshooting.md#corelognodedown

      - alert: CorelogNoNodes
        expr: |-
          group by (job) (max_over_time(corelog_ready[1h])) unless on (job) up{job=~".*corelog.*"}
          or on () absent(up{job=~".*corelog.*"})
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: >-
            Prometheus finds no node of {{ or $labels.job "Corelog" }} to scrape.
          runbook: troubleshooting.md#corelognonodes

      - alert: CorelogBrokerFenced
        expr: |-
          max by (job) (corelog_fenced_brokers) > 0
          or alert:corelog_held_in_outage{alertname="CorelogBrokerFenced"} unless on (job) corelog_fenced_brokers
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $labels.job }} has {{ with $value }}{{ . }} {{ end }}fenced brokers.
          runbook: troubleshooting.md#corelogbrokerfenced

      - alert: CorelogBrokerDegraded
        expr: |-
          max by (job, broker, cause) (corelog_broker_degraded{cause!="operator"}) > 0
          or alert:corelog_held_in_outage{alertname="CorelogBrokerDegraded"} unless on (job) corelog_broker_degraded
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: >-
            Broker {{ $labels.broker }} of {{ $labels.job }} is slow ({{ $labels.cause }}) and degraded. The partitions
            that can spare it have one copy fewer.
          runbook: troubleshooting.md#corelogbrokerdegraded

      - alert: CorelogBrokerSlow
        expr: |-
          max by (job, broker, cause) (corelog_broker_slow) > 0 unless on (job, broker) corelog_broker_degraded > 0
          or alert:corelog_held_in_outage{alertname="CorelogBrokerSlow"} unless on (job) corelog_broker_slow
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: >-
            Broker {{ $labels.broker }} of {{ $labels.job }} is slow ({{ $labels.cause }}) but not degraded, so
            producers wait for it.
          runbook: troubleshooting.md#corelogbrokerslow

      - alert: CorelogNotReady
        expr: corelog_ready == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: >-
            Node {{ $labels.instance }} runs, but accepts no writes.
          runbook: troubleshooting.md#corelognotready

      - alert: CorelogNoSingleController
        expr: |-
          sum by (job) (corelog_active_controller and on (job, instance) corelog_node_info{mode="cluster"}) != 1
          or alert:corelog_held_in_outage{alertname="CorelogNoSingleController"}
            unless on (job) corelog_active_controller
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: >-
            {{ $labels.job }} has {{ with $value }}{{ . }} active controllers{{ else }}no active controller{{ end }}.
          runbook: troubleshooting.md#corelognosinglecontroller

      - alert: CorelogMetadataStale
        expr: corelog_metadata_current == 0 or corelog_metadata_lag_entries > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: >-
            Node {{ $labels.instance }} does not follow the cluster's metadata.
          runbook: troubleshooting.md#corelogmetadatastale

      - alert: CorelogVoteMissing
        expr: |-
          corelog_vote_missing > 0
          or alert:corelog_held_while_down{alertname="CorelogVoteMissing"}
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: >-
            Controller {{ $labels.instance }} has no vote in the quorum.
          runbook: troubleshooting.md#corelogvotemissing

      - alert: CorelogOfflinePartitions
        expr: |-
          max by (job) (corelog_offline_partitions) > 0
          or alert:corelog_held_in_outage{alertname="CorelogOfflinePartitions"}
            unless on (job) corelog_offline_partitions
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: >-
            {{ $labels.job }} has {{ with $value }}{{ . }} {{ end }}partitions without a leader.
          runbook: troubleshooting.md#corelogofflinepartitions

      - alert: CorelogUnderMinIsr
        expr: |-
          sum by (job) (corelog_under_min_isr_partitions) > 0
          or on (job) alert:corelog_held_in_outage{alertname="CorelogUnderMinIsr"}
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: >-
            {{ $labels.job }} has {{ with $value }}{{ . }} {{ end }}partitions that reject acks=all.
          runbook: troubleshooting.md#corelogunderminisr

      - alert: CorelogUnderReplicated
        expr: |-
          sum by (job) (corelog_under_replicated_partitions) > 0
          or on (job) alert:corelog_held_in_outage{alertname="CorelogUnderReplicated"}
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $labels.job }} has {{ with $value }}{{ . }} {{ end }}partitions with a replica out of sync.
          runbook: troubleshooting.md#corelogunderreplicated

      - alert: CorelogDiskFilling
        expr: |-
          predict_linear(corelog_dir_free_bytes[1h], 6 * 3600) < 0
          or on (job, instance, dir) alert:corelog_held_while_down{alertname="CorelogDiskFilling"}
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $labels.dir }} on {{ $labels.instance }} will be full within 6 hours.
          runbook: troubleshooting.md#corelogdiskfilling

      - alert: CorelogSlowFlush
        expr: |-
          histogram_quantile(0.99, sum by (job, instance, dir, le) (rate(corelog_dir_flush_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: >-
            The p99 flush time of {{ $labels.dir }} on {{ $labels.instance }} is {{ $value | humanizeDuration }}.
          runbook: troubleshooting.md#corelogslowflush

      - alert: CorelogCorruptRecords
        expr: |-
          corelog_corrupt_ranges > 0
          or alert:corelog_held_while_down{alertname="CorelogCorruptRecords"}
        labels:
          severity: critical
        annotations:
          summary: >-
            Node {{ $labels.instance }} has corrupt records that are not repaired.
          runbook: troubleshooting.md#corelogcorruptrecords

      - alert: CorelogCorruptionRepaired
        expr: increase(corelog_repaired_ranges_total[1h]) > 0
        labels:
          severity: warning
        annotations:
          summary: >-
            Node {{ $labels.instance }} has repaired corrupt records from another replica.
          runbook: troubleshooting.md#corelogcorruptionrepaired

      - alert: CorelogCompactionBlocked
        expr: |-
          corelog_uncleanable_partitions > 0
          or alert:corelog_held_while_down{alertname="CorelogCompactionBlocked"}
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: >-
            Node {{ $labels.instance }} cannot compact {{ with $value }}{{ . }} {{ end }}partitions.
          runbook: troubleshooting.md#corelogcompactionblocked

      - alert: CorelogRemoteStalled
        expr: |-
          corelog_remote_stalled_partitions > 0
          or on (job, instance) alert:corelog_held_in_outage{alertname="CorelogRemoteStalled"}
            unless on (job, instance) corelog_metadata_current == 1
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: >-
            Node {{ $labels.instance }} cannot upload or delete the remote segments of
            {{ with $value }}{{ . }} {{ end }}partitions.
          runbook: troubleshooting.md#corelogremotestalled

      - alert: CorelogRemoteTaskFailing
        expr: |-
          corelog_remote_task_failing > 0
          or on (job, instance, task) alert:corelog_held_in_outage{alertname="CorelogRemoteTaskFailing"}
            unless on (job, instance) corelog_metadata_current == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: >-
            The task {{ $labels.task }} of {{ $labels.instance }} keeps failing on the remote store.
          runbook: troubleshooting.md#corelogremotetaskfailing

      # The lag jumps from 0 to remote.copy.lag.ms when a segment becomes due, so only its growth counts.
      - alert: CorelogUploadLagRising
        expr: |-
          corelog_remote_upload_lag_seconds - (corelog_remote_upload_lag_seconds offset 30m > 0) > 600
          or on (job, instance) alert:corelog_held_in_outage{alertname="CorelogUploadLagRising"}
            unless on (job, instance) corelog_metadata_current == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: >-
            The uploads of {{ $labels.instance }} are falling behind.
          runbook: troubleshooting.md#coreloguploadlagrising

      - alert: CorelogLagRising
        expr: |-
          max by (job, group, topic) (corelog_group_lag_seconds) > 300
          unless max by (job, group, topic) (corelog_group_lag_seconds)
            <= max by (job, group, topic) (corelog_group_lag_seconds offset 5m)
          or (
            alert:corelog_held_in_outage{alertname="CorelogLagRising"}
            or on (job, group, topic) 0 * group without (alertstate) (ALERTS{alertname="CorelogLagRising"})
              and on (job, group, topic) corelog_group_lag_unknown_partitions > 0
          ) unless on (job, group, topic) corelog_group_lag_seconds
        for: 10m
        keep_firing_for: 1m
        labels:
          severity: warning
        annotations:
          summary: >-
            Group {{ $labels.group }} is {{ with $value }}{{ . | humanizeDuration }} {{ end }}behind on
            {{ $labels.topic }}, and the lag is rising.
          runbook: troubleshooting.md#coreloglagrising

      - alert: CorelogLagNearRetention
        expr: |-
          max by (job, group, topic) (corelog_group_lag_retention_ratio) > 0.8
          or (
            alert:corelog_held_in_outage{alertname="CorelogLagNearRetention"}
            or on (job, group, topic) 0 * group without (alertstate) (ALERTS{alertname="CorelogLagNearRetention"})
              and on (job, group, topic) corelog_group_lag_unknown_partitions > 0
          ) unless on (job, group, topic) corelog_group_lag_retention_ratio
        for: 5m
        keep_firing_for: 1m
        labels:
          severity: critical
        annotations:
          summary: >-
            Group {{ $labels.group }} is about to lose unread records of {{ $labels.topic }} to retention.
          runbook: troubleshooting.md#coreloglagnearretention

      # A former coordinator that is cut off still exports the group.
      - alert: CorelogLagUnknown
        expr: |-
          min by (job, group, topic) (corelog_group_lag_unknown_partitions) > 0
          or alert:corelog_held_in_outage{alertname="CorelogLagUnknown"}
            unless on (job, group, topic) corelog_group_lag_unknown_partitions
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: >-
            The lag of group {{ $labels.group }} on {{ $labels.topic }} cannot be measured.
          runbook: troubleshooting.md#coreloglagunknown

      - alert: CorelogDeadLettersStalled
        expr: |-
          corelog_dead_letter_stalled_partitions > 0
          or on (job, instance) alert:corelog_held_in_outage{alertname="CorelogDeadLettersStalled"}
            unless on (job, instance) corelog_metadata_current == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: >-
            Share groups on {{ $labels.instance }} cannot write their dead letters.
          runbook: troubleshooting.md#corelogdeadlettersstalled

      - alert: CorelogHangingTransaction
        expr: |-
          corelog_oldest_open_transaction_seconds > 1200
          or on (job, instance) alert:corelog_held_in_outage{alertname="CorelogHangingTransaction"}
            unless on (job, instance) corelog_metadata_current == 1
        labels:
          severity: warning
        annotations:
          summary: >-
            A transaction has blocked consumers on {{ $labels.instance }}
            {{- with $value }} for {{ . | humanizeDuration }}{{ end }}.
          runbook: troubleshooting.md#coreloghangingtransaction

      - alert: CorelogCoreStalled
        expr: corelog_core_stall_seconds > 10
        labels:
          severity: critical
        annotations:
          summary: >-
            Core {{ $labels.core }} of {{ $labels.instance }} has run no task for {{ $value | humanizeDuration }}.
          runbook: troubleshooting.md#corelogcorestalled

      - alert: CorelogCoreSaturated
        expr: rate(corelog_core_busy_seconds_total[5m]) > 0.9
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: >-
            Core {{ $labels.core }}{{ with $labels.cpu }} (CPU {{ . }}){{ end }} of {{ $labels.instance }}
            is {{ $value | humanizePercentage }} busy.
          runbook: troubleshooting.md#corelogcoresaturated

      - alert: CorelogCertificateExpiring
        expr: |-
          corelog_certificate_expiry_timestamp_seconds - time() < 14 * 86400
          or alert:corelog_held_while_down{alertname="CorelogCertificateExpiring"}
        labels:
          severity: warning
        annotations:
          summary: >-
            The certificate of the listener {{ $labels.listener }} on {{ $labels.instance }} expires within 14 days, or has expired.
          runbook: troubleshooting.md#corelogcertificateexpiring

      - alert: CorelogSigningKeysMissing
        expr: |-
          corelog_oauth_signing_keys == 0
          or alert:corelog_held_while_down{alertname="CorelogSigningKeysMissing"}
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: >-
            The listener {{ $labels.listener }} on {{ $labels.instance }} has no OAuth signing keys, so token logins fail.
          runbook: troubleshooting.md#corelogsigningkeysmissing

      - alert: CorelogFileDescriptorsLow
        expr: process_open_fds / process_max_fds > 0.9 and on (job, instance) corelog_ready
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: >-
            Node {{ $labels.instance }} uses {{ $value | humanizePercentage }} of its file descriptors.
          runbook: troubleshooting.md#corelogfiledescriptorslow

      - alert: CorelogLimitNearlyReached
        expr: corelog_limit_used / corelog_limit_capacity > 0.8
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: >-
            Node {{ $labels.instance }} uses {{ $value | humanizePercentage }} of the limit {{ $labels.limit }}.
          runbook: troubleshooting.md#coreloglimitnearlyreached

      - alert: CorelogLimitReached
        expr: rate(corelog_limit_reached_total[5m]) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: >-
            The limit {{ $labels.limit }} on {{ $labels.instance }} rejects, delays or evicts clients.
          runbook: troubleshooting.md#coreloglimitreached

      # One broker exports the status of a mirror. These rules drop `instance`, because that broker can change.
      - alert: CorelogMirrorStopped
        expr: |-
          max by (job, mirror) (corelog_mirror_partitions{state="stopped"}) > 0
          or alert:corelog_held_in_outage{alertname="CorelogMirrorStopped"}
            unless on (job, mirror) corelog_mirror_paused
        for: 1m
        keep_firing_for: 1m
        labels:
          severity: critical
        annotations:
          summary: >-
            Mirror {{ $labels.mirror }} has stopped copying {{ with $value }}{{ . }} {{ end }}partitions.
          runbook: troubleshooting.md#corelogmirrorstopped

      - alert: CorelogMirrorSourceSilent
        expr: |-
          max by (job, mirror) (corelog_mirror_source_silent_seconds) > 60
          unless on (job, mirror) corelog_mirror_paused == 1
          or alert:corelog_held_in_outage{alertname="CorelogMirrorSourceSilent"}
            unless on (job, mirror) corelog_mirror_paused
        for: 2m
        # The next broker that runs the mirror counts the silence from zero.
        keep_firing_for: 3m
        labels:
          severity: critical
        annotations:
          summary: >-
            The source of mirror {{ $labels.mirror }} has not responded
            {{- with $value }} for {{ . | humanizeDuration }}{{ end }}.
          runbook: troubleshooting.md#corelogmirrorsourcesilent

      - alert: CorelogMirrorLagging
        expr: |-
          max by (job, mirror) (corelog_mirror_lag_seconds) > 300
          unless on (job, mirror) corelog_mirror_paused == 1
          unless on (job, mirror) corelog_mirror_source_silent_seconds > 60
          or alert:corelog_held_in_outage{alertname="CorelogMirrorLagging"}
            unless on (job, mirror) corelog_mirror_paused
        for: 5m
        keep_firing_for: 1m
        labels:
          severity: warning
        annotations:
          summary: >-
            Mirror {{ $labels.mirror }} is {{ with $value }}{{ . | humanizeDuration }} {{ end }}behind its source.
          runbook: troubleshooting.md#corelogmirrorlagging

      - alert: CorelogMirrorGroupOffsetsOld
        expr: |-
          max by (job, mirror) (corelog_mirror_group_offsets_age_seconds) > 600
          unless on (job, mirror) corelog_mirror_paused == 1
          unless on (job, mirror) corelog_mirror_source_silent_seconds > 60
          or alert:corelog_held_in_outage{alertname="CorelogMirrorGroupOffsetsOld"}
            unless on (job, mirror) corelog_mirror_paused
        for: 5m
        keep_firing_for: 1m
        labels:
          severity: warning
        annotations:
          summary: >-
            The group offsets that mirror {{ $labels.mirror }} has copied are
            {{ with $value }}{{ . | humanizeDuration }} {{ end }}old.
          runbook: troubleshooting.md#corelogmirrorgroupoffsetsold

      # The second line of these two rules leaves out a finished mirror, which exports no silence.
      - alert: CorelogMirrorPaused
        expr: |-
          max by (job, mirror) (corelog_mirror_paused) == 1
          and on (job, mirror) corelog_mirror_source_silent_seconds
          or alert:corelog_held_in_outage{alertname="CorelogMirrorPaused"} unless on (job, mirror) corelog_mirror_paused
        for: 1h
        keep_firing_for: 1m
        labels:
          severity: warning
        annotations:
          summary: >-
            Mirror {{ $labels.mirror }} has been paused for an hour.
          runbook: troubleshooting.md#corelogmirrorpaused

      - alert: CorelogMirrorIncomplete
        expr: |-
          (max by (job, mirror) (corelog_mirror_ignored_topics + corelog_mirror_problems) > 0)
          and on (job, mirror) corelog_mirror_source_silent_seconds <= 60
          or alert:corelog_held_in_outage{alertname="CorelogMirrorIncomplete"}
            unless on (job, mirror) corelog_mirror_paused
        for: 15m
        keep_firing_for: 1m
        labels:
          severity: warning
        annotations:
          summary: >-
            Mirror {{ $labels.mirror }} has a problem, or does not copy a selected topic.
          runbook: troubleshooting.md#corelogmirrorincomplete

      - alert: CorelogMirrorSkippedOffsets
        expr: |-
          max by (job, mirror) (corelog_mirror_skipped_offsets)
          - min by (job, mirror) (min_over_time(corelog_mirror_skipped_offsets[1h])) > 0
          or alert:corelog_held_in_outage{alertname="CorelogMirrorSkippedOffsets"}
            unless on (job, mirror) corelog_mirror_paused
        labels:
          severity: critical
        annotations:
          summary: >-
            The source of mirror {{ $labels.mirror }} has deleted {{ with $value }}{{ . }} {{ end }}offsets
            before they were copied.
          runbook: troubleshooting.md#corelogmirrorskippedoffsets
