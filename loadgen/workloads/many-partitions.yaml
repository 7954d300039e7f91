description: "2,000 partitions that share 10k records/s"
topics: 4
partitionsPerTopic: 500
messageSize: 1KiB
keyDistributor: KEY_ROUND_ROBIN
producerRate: 10k
linger: 5ms
