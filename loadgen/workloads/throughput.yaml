description: "As many 1 KiB records as the cluster delivers (closed loop)"
autoSize: true
partitionsPerTopic: 12
messageSize: 1KiB
producersPerTopic: 3
producerRate: 0
consumerPerSubscription: 3
