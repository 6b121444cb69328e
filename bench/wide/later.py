"""The command `epochfence` with a clock that is a week ahead, because `archive` only moves old calls."""

import time

from epochfence.cli.main import main

_WEEK_NS = 7 * 86_400 * 10**9

if __name__ == "__main__":
    time_ns = time.time_ns
    time.time_ns = lambda: time_ns() + _WEEK_NS
    main()
