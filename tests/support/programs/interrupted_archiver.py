"""An archiver without the minimum age, which sends itself a signal when its progress first mentions a word.

Arguments: directory, cutoff in ms, signal number, word.
"""

import os
import sys
from pathlib import Path

from epochfence.operations.archiving import segments
from epochfence.operations.archiving.cluster import ClusterArchiver
from epochfence.settings import load_settings
from epochfence.system.clock import wall_clock_ms


def main(directory, cutoff_ms, signal_number, word):
    signals = [int(signal_number)]

    def on_progress(message):
        if word in message and signals:
            os.kill(os.getpid(), signals.pop())

    segments.MIN_ARCHIVE_AGE_MS = 0
    settings, now_ms = load_settings(), wall_clock_ms()
    archiver = ClusterArchiver(settings, settings.bootstrap_servers, Path(directory), now_ms - int(cutoff_ms))
    archiver.run(now_ms, on_progress)


if __name__ == "__main__":
    main(*sys.argv[1:])
