# This file shows every key. A key in a comment has the default that is shown, unless it is marked as an example.
name: simple
description: "Latency at a light load: 10k records/s of 1 KiB"

topics: 1
partitionsPerTopic: 6
# replicationFactor: 3              # or the number of brokers, if there are fewer
# topicConfig: {flush.messages: 1}  # example

messageSize: 1KiB                   # at least 32 bytes
# keyDistributor: NO_KEY            # or KEY_ROUND_ROBIN, RANDOM_NANO
# payload: random                   # or text, zeros
# payloadFile: record.json          # example; repeated or truncated to messageSize
# useRandomizedPayloads: false      # true: random bytes and zeros, mixed by the next key
# randomBytesRatio: 0

producersPerTopic: 1
producerRate: 10k                   # records/s of all producers; 0 is a closed loop
# arrival: uniform                  # or poisson, burst
# burst: 16                         # records per burst
# acks: all                         # or 1, 0
# idempotent: true                  # false unless acks is all
# linger: 1ms                       # counts as latency
# batchSize: 64KiB
# maxInFlight: 5                    # requests per connection
# compression: none                 # or gzip, snappy, lz4, zstd
# transactionInterval: 100ms        # example; consumers then use read_committed

subscriptionsPerTopic: 1            # each subscription reads every record
consumerPerSubscription: 1
# consumerGroups: true              # false assigns partitions without a coordinator
# consumerBacklogSizeGB: 0          # consumers start after this volume
# maxConsumerLag: 500ms             # a closed loop waits for consumers that are further behind; or unbounded
# fetchMaxBytes: 50MiB              # this and the next three keys have the Java client's defaults
# maxPartitionFetchBytes: 1MiB
# fetchMinBytes: 1
# fetchMaxWait: 500ms

duration: 10s                       # or testDurationMinutes
warmup: 2s                          # or warmupDurationMinutes
# maxBytes: 0                       # no limit; built-in workloads have 2GB
# sweep: false                      # true makes `loadgen run` behave like `loadgen sweep`
# autoSize: false                   # true fits partitions, clients, threads and maxBytes to the cluster
# seed: 1
