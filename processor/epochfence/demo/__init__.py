"""`epochfence demo`: shows a ghost write on a real broker, and how fencing prevents it.

A tool reserves a seat, but its result misses the deadline, so a compensator frees the seat. When the late result
arrives, a naive application records the free seat as held: a ghost write. The fenced scenario has the same timing, but
the processor rejects the late result.
"""
