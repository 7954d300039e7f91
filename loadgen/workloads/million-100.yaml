# For three servers; see server/docs/benchmarking.md. The whole run writes 369 GB to each, and needs --max-bytes 400GB.
description: "For three servers: 1M records/s of 1 KiB on 100 partitions"
partitionsPerTopic: 100
replicationFactor: 3
topicConfig: {min.insync.replicas: 2}
messageSize: 1KiB
producersPerTopic: 16
producerRate: 1M
batchSize: 128KiB
consumerPerSubscription: 16
duration: 5m
warmup: 1m
