"""A malformed ledger entry is reported once. One that a newer version may have written is not."""

from unittest.mock import Mock

import pytest
from structlog.testing import capture_logs

from epochfence.calls.call_log import CallLog
from epochfence.calls.ledgers import conversation, key_runs
from epochfence.clients.ledgers import LedgerEntry


@pytest.mark.parametrize(
    ("ledger", "body", "warnings"),
    [
        (conversation("chat"), b"payload", 1),
        (conversation("chat"), b'["payload"]', 1),
        (key_runs("a"), b'{"run": "payload"}', 1),
        (conversation("chat"), b'{"newer": 1, "agent": "a"}', 0),
        (key_runs("a"), b'{"newer": 1}', 0),
    ],
)
def test_only_malformed_entries_are_reported(ledger, body, warnings):
    call_log = CallLog(Mock(), "agent", 1000)
    with capture_logs() as logs:
        for _ in range(2):
            assert call_log.ledger(ledger)._parse(LedgerEntry(3, body, 0)) is None
    assert [(line["kind"], line["entry"]) for line in logs] == [(ledger.name.partition("/")[0], 3)] * warnings
    assert "payload" not in str(logs)
