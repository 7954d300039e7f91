description: "A sweep of 100 B records up to saturation"
autoSize: true
partitionsPerTopic: 12
messageSize: 100
producersPerTopic: 3
producerRate: 25k
consumerPerSubscription: 3
consumerGroups: false
sweep: true
duration: 2s
warmup: 500ms
