"""A client in another language talks to the processor: Java's own Kafka client and Avro, on the real broker."""

from __future__ import annotations

import json

from tests.support.processes.java_program import SCHEMAS, run
from tests.support.servers.fenced import Fenced


def test_a_client_in_java_opens_commits_fences_and_compensates(fenced: Fenced) -> None:
    done = run("Client", str(SCHEMAS), fenced.sandbox.bootstrap, fenced.sandbox.prefix)
    assert done.returncode == 0, done.stderr[-3000:]
    told = [json.loads(line) for line in done.stdout.splitlines()]
    assert [(one["call_id"], one["verdict"], one["reason"], one["live_epoch"], one["status"]) for one in told] == [
        ("von-java-№1", "OPEN", "NONE", 1, "INFLIGHT"),
        ("von-java-№1", "COMMIT", "NONE", 1, "COMMITTED"),
        ("von-java-№2", "OPEN", "NONE", 1, "INFLIGHT"),
        ("von-java-№2", "FENCE", "NONE", 2, "COMPENSATING"),
        ("von-java-№2", "COMMIT", "NONE", 2, "COMMITTED"),
        ("von-java-№2", "REJECT", "STALE_EPOCH", 3, "COMMITTED"),  # by the schema's default, it is undone again
        ("von-java-№2", "SETTLE", "NONE", 3, "COMMITTED"),
    ]
    assert [one["committed_epoch"] for one in told] == [None, 1, None, None, 2, 2, 2]
    # What it wrote is what we would have read: the independent check of the topics holds over it.
    fenced.sandbox.check()
