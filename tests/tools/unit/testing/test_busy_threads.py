"""Reading other threads' stacks for the virtual clock."""

import gc
import subprocess
import sys

import pytest

from epochfence.testing.busy_threads import read_current_frames

# Freeing a threading.local takes the interpreter lock that sys._current_frames() holds while it allocates.
COLLECT_DURING_SEARCH = """
import gc, threading
from epochfence.testing.busy_threads import BusyThreads

threads = BusyThreads()
for _ in range(100):
    threading.Thread(target=threading.Event().wait, daemon=True).start()
gc.collect()
garbage = [threading.local()]
garbage.append(garbage)
del garbage
gc.set_threshold(gc.get_count()[0] + 50)  # collect halfway through the threads' frames
assert len(threads.find()) == 100
"""


def test_a_garbage_collection_does_not_deadlock_the_search():
    subprocess.run([sys.executable, "-c", COLLECT_DURING_SEARCH], check=True, timeout=60)


@pytest.mark.parametrize("is_enabled", [True, False])
def test_the_garbage_collector_stays_as_it_was(is_enabled, request):
    request.addfinalizer(gc.enable if gc.isenabled() else gc.disable)
    (gc.enable if is_enabled else gc.disable)()
    assert read_current_frames()
    assert gc.isenabled() == is_enabled
