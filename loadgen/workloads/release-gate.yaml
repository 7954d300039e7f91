# For a gate, pass 60% of the rate that `loadgen sweep release-gate` sustains as --rate, and add --fail-if.
description: "100 partitions, 16 producers, 8 consumers, 50k records/s"
partitionsPerTopic: 100
messageSize: 1KiB
producersPerTopic: 16
producerRate: 50k
consumerPerSubscription: 8
duration: 30s
warmup: 5s
