description: "Like keyless, but keys scatter the records over 48 partitions"
partitionsPerTopic: 48
messageSize: 100
keyDistributor: RANDOM_NANO
producersPerTopic: 4
producerRate: 50k
batchSize: 16KiB
consumerPerSubscription: 4
