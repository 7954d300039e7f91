name: Bug report
description: Corelog fails, or behaves differently from its documentation or from Kafka
body:
  - type: markdown
    attributes:
      value: Issues are public. Report a vulnerability through the Security tab instead.
  - type: input
    id: version
    attributes:
      label: Version
      description: The output of `corelog --version`, and the commit if you built it yourself.
    validations:
      required: true
  - type: textarea
    id: problem
    attributes:
      label: Problem
      description: The steps, the result, and the result that you expected.
    validations:
      required: true
  - type: textarea
    id: environment
    attributes:
      label: Environment
      description: The client and its version, the number of nodes, and the output of `corelog doctor`.
  - type: textarea
    id: logs
    attributes:
      label: Logs and configuration
      description: >-
        Remove passwords and keys. You can attach the archive from `corelog bundle`. It has no records and no secrets,
        but it names hosts, users, topics and groups.
