"""Offline checks of the protocol, without Kafka or a real clock.

- `simulate.py` runs one *trace*, a list of events such as call, timeout, late success, and checks the decisions.
- `explorer.py` model-checks every interleaving of one call's events.
- `seal_scenarios.py` model-checks recovery from partly committed Kafka transactions.
- `policies.py` compares timeout policies on a random workload.
"""
