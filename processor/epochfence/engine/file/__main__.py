"""The program that a client starts (epochfence.log.file.starting).

    python -m epochfence.engine.file PATH LOCK OPTIONS

LOCK is the inherited descriptor of the log's lock.
"""

import os
import sys

from epochfence.system.gc_tuning import spare_the_collector


def main() -> None:
    """Start a process without a parent, which decides, and end."""
    if os.fork():
        # End at once, so that a program that waits for its children does not meet an unknown one.
        os._exit(0)
    spare_the_collector()  # already for the imports
    from epochfence.engine.file.background import decide_in_background

    path, lock, options = sys.argv[1:]
    decide_in_background(path, int(lock), options)


if __name__ == "__main__":
    main()
