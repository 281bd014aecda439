name: Bug report
description: The library does not do what its documentation says.
body:
  - type: markdown
    attributes:
      value: Do not report a vulnerability here. `SECURITY.md` says how to report it privately.
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
    validations:
      required: true
  - type: input
    id: store
    attributes:
      label: Store and versions
      placeholder: RedisStore on Redis 7.2, idempotent-runtime 0.3.0
    validations:
      required: true
  - type: input
    id: options
    attributes:
      label: Options of the attribute
      placeholder: "#[idempotent(transaction, subject = user.id)]"
  - type: textarea
    id: log
    attributes:
      label: Log
      description: Use the filter `warn,idempotent_runtime=info`, and remove secrets.
      render: text
