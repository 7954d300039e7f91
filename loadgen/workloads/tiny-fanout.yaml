description: "30 topics, each with one producer at 500 records/s"
topics: 30
partitionsPerTopic: 6
messageSize: 1KiB
producersPerTopic: 1
producerRate: 15k
linger: 1ms
