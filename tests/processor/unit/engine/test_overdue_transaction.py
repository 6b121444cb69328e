"""A call of librdkafka that does not return must not hold up a partition for ever."""

import subprocess
import sys

from epochfence.errors import ClusterError
from tests.support.processes.verbs import environment

PROGRAM = """
import time
from epochfence.engine.kafka.transactions import Transactions

class Stuck:
    def poll(self, *_): return 0
    def begin_transaction(self): pass
    def produce(self, *_): pass
    def send_offsets_to_transaction(self, *_): time.sleep(1_000)

transactions = Transactions(lambda config: Stuck(), {}, 2_000)
transactions.produce("decisions", 0, b"key", b"value")
transactions.set_deadline(0.1)
transactions.commit([], None)
"""


def test_the_process_leaves_with_one_line_that_says_what_it_waited_for() -> None:
    ended = subprocess.run(
        [sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=60, env=environment(), check=False
    )
    assert ended.returncode == ClusterError.exit_code, ended.stderr
    (line,) = ended.stderr.splitlines()
    assert line.startswith("epochfence: could not send offsets")
