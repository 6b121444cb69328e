"""The entry point of the background processor that a client spawns (log/file/processor_launcher.py).

Usage: `python -m epochfence.engine.file PATH LOCK OPTIONS`, where LOCK is the inherited file descriptor of the log's
processor lock.
"""

import os
import sys

from epochfence.system.gc_tuning import reduce_gc_frequency


def main() -> None:
    """Detach from the client by forking, and run the processor."""
    if os.fork():
        # Exit immediately, so that a client that waits for all its children does not wait for the processor.
        os._exit(0)
    # Called first, so that it also speeds up the imports.
    reduce_gc_frequency()
    from epochfence.engine.file.background import run_in_background

    path, lock_fd, options = sys.argv[1:]
    run_in_background(path, int(lock_fd), options)


if __name__ == "__main__":
    main()
