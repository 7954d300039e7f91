# To make the broker read from its disks, raise the backlog and --max-bytes above the broker's memory.
description: "Consumers read a backlog of 1 GiB while producers continue"
partitionsPerTopic: 12
messageSize: 1KiB
producersPerTopic: 3
producerRate: 50k
consumerPerSubscription: 3
consumerBacklogSizeGB: 1
