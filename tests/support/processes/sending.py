"""`epochfence send` for tests that depend on the order of the decisions."""

import json
from itertools import groupby

from tests.support.logs.written_log import where
from tests.support.processes.verbs import run_verb
from tests.support.servers.topic_reading import read_topic
from tests.support.waiting import until


def send_and_wait(cluster, prefix, events):
    """Send events to a running processor, and wait for their decisions.

    One fetch may swap events of different topics. So the events of a type wait for the decisions of those before them.
    """

    def decided():
        return len(read_topic(cluster.bootstrap_servers, f"{prefix}decisions"))

    count = decided()
    for _, same in groupby(events, lambda event: event["type"]):
        lines = [json.dumps(event) + "\n" for event in same]
        sent = run_verb("send", *where(cluster, prefix), stdin="".join(lines).encode())
        assert sent.returncode == 0, sent.stderr
        count += len(lines)
        until(lambda count=count: decided() >= count, f"{count} decisions", 60)
