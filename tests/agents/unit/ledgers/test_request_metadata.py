"""The stored form of request metadata and of the MCP proxy's entries."""

import json
from types import SimpleNamespace

import pytest

from epochfence.calls.ledgers import CallRequested, OutcomeReported, request_metadata
from epochfence.calls.ledgers.request_metadata import ModelCallRef, RequestView
from epochfence.mcp_proxy import ledger_entries
from epochfence.wire.call_names import CallRef


def test_model_call_metadata_round_trips():
    path = [ModelCallRef("s", "c1", "book")]
    metadata = request_metadata.build_model_call_metadata(path, 0, is_direct=True)
    metadata |= request_metadata.build_turn_metadata("t")
    entry = CallRequested("c", "book", "", metadata=request_metadata.add_run_id(metadata, "r", is_exclusive=True))
    assert json.dumps(entry.metadata) == (
        '{"path": [["s", "c1", "book"]], "direct": true, "inside": 0, "turn_id": "t", "declared": true, "run": "r"}'
    )
    assert (entry.path, entry.run_id, entry.is_model_call, entry.has_tool_depth) == (path, "r", True, True)
    assert RequestView(entry.to_request_dict(has_interim_result=True)).is_awaited


def test_step_metadata_round_trips():
    request = OutcomeReported("c", "", request_metadata.build_step_metadata("c1", "book")).to_request_dict()
    assert request == {"tool_call": ["c1", "book"], "call": "c"}
    assert RequestView(request).is_step_call


@pytest.mark.parametrize("path", [None, 7, "notes.txt", [["s"]]])
def test_a_foreign_path_reads_as_empty(path):
    assert RequestView({"path": path}).path == []


def test_metadata_keys_exist_only_on_instances():
    assert not hasattr(RequestView, "call_id")


def test_delivery_metadata_keeps_its_keys():
    stored = {"digest": 1, "environment": 2, "lasting": 3, "timeout_ms": 4, "has_write_after": 5, "refused_for": 6}
    delivery = SimpleNamespace(
        digest=1, account_digest=2, identity_digest=3, timeout_ms=4, has_write_after=5, rejected_accounts=6
    )
    delivery.is_error_sent = False
    metadata = ledger_entries.build_delivery_metadata(delivery, "r", 5)
    assert list(metadata.items()) == [*stored.items(), ("by", "r"), ("at_ms", 5)]
    received = ledger_entries.DeliveryView(ledger_entries.build_received_metadata("r"))
    assert received.replica_id == "r"
    with pytest.raises(KeyError):
        _ = received.digest


@pytest.mark.parametrize(
    ("ledger", "name", "entry", "stored"),
    [
        (
            ledger_entries.accounts_ledger("c"),
            "accounts/c",
            ledger_entries.AccountEntry("", "s", None),
            '{"account": "", "lasting": "s", "by": null}',
        ),
        (
            ledger_entries.task_ledger("shop", "ab"),
            "task/shop/ab",
            ledger_entries.TaskEntry(CallRef("c", 7), "t", {}, "e", None),
            '{"call": ["c", 7], "tool": "t", "task": {}, "environment": "e", "lasting": null}',
        ),
    ],
)
def test_proxy_entries_round_trip(ledger, name, entry, stored):
    assert (ledger.name, json.dumps(entry.to_fields()), ledger.parse(json.loads(stored))) == (name, stored, entry)
