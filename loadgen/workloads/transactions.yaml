description: "Transactions of 100 ms with read_committed consumers"
partitionsPerTopic: 6
messageSize: 1KiB
producersPerTopic: 4
producerRate: 10k
transactionInterval: 100ms
consumerPerSubscription: 2
