description: "Small batches without keys: 50k records/s of 100 B"
partitionsPerTopic: 48
messageSize: 100
keyDistributor: NO_KEY
producersPerTopic: 4
producerRate: 50k
batchSize: 16KiB
consumerPerSubscription: 4
