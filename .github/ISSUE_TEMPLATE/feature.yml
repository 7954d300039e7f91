name: Feature request
description: A task that Corelog makes hard or impossible
body:
  - type: textarea
    id: task
    attributes:
      label: Task
      description: Your goal, and your current workaround.
    validations:
      required: true
  - type: textarea
    id: proposal
    attributes:
      label: Proposal
      description: If Kafka has the feature, name its API, config or KIP.
