"""The SQLite log backend, for a single machine. It models Kafka's topics, partitions, offsets and timestamps.

Only the processor writes to the file (`database.py`). Clients start it on demand (`processor_launcher.py`), send it
events over a Unix socket (`messages.py`), and read past records directly from the file (`history.py`).
"""

from epochfence.errors import require_posix

require_posix()
