"""Client connections to the log, which is stored in Kafka (`kafka.py`) or in a SQLite file (`file.py`).

A connection appends events and reads the processor's decisions about them. `interface.py` defines it, and `connect` in
`opening.py` picks the implementation: for example, `connect("file:agent.epochfence")`.
"""
