"""`epochfence publish`: writes outcomes and decisions to topics for any Kafka tool. See docs/guides/publish.md.

For outcomes, `publisher` has the loop, `store` the file in which it remembers calls, and `records` the two formats. For
decisions these are `decision_publisher`, `decision_positions` and `decision_records`.
"""
