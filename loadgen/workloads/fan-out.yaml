description: "20 consumer groups read the same 5k records/s"
partitionsPerTopic: 6
messageSize: 1KiB
producerRate: 5k
linger: 5ms
subscriptionsPerTopic: 20
