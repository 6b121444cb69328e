"""What the log stores of tenants, of failures, and of the MCP proxy's doubts."""

from types import SimpleNamespace

import pytest

from epochfence.calls import ledgers
from epochfence.calls.ledgers.tenants import conversation_owners, tenancy
from epochfence.conventions.arguments import add_tenant, is_valid_tenant, parse_tenant
from epochfence.conventions.endings import was_closed_without_undo
from epochfence.mcp_proxy.ledger_entries import forgotten_ledger, possible_refusals_ledger
from epochfence.protocol.vocabulary import CommittedBy


@pytest.mark.parametrize("tenant", [None, "acme", 'a"b\\c\n', "é" * 128, "\x01" * 256])
def test_a_tenant_is_read_back_from_the_arguments(tenant):
    assert parse_tenant(add_tenant(b'{"order":7}', tenant)) == tenant


def test_the_tenant_is_the_first_key():
    assert add_tenant(b'{"order":7}', "acme") == b'{"@tenant":"acme","order":7}'


@pytest.mark.parametrize(
    "arguments",
    [None, b"seat 12", b'{"a":1,"@tenant":"acme"}', b'{"@tenant":7}', b'{"@tenant":"\\x"}', b'{"@tenant":" "}'],
)
def test_other_arguments_have_no_tenant(arguments):
    assert parse_tenant(arguments) is None


@pytest.mark.parametrize("name", [7, "", " ", "a\0", "\ud800", "é" * 129])
def test_a_name_that_cannot_be_stored_is_no_tenant(name):
    assert not is_valid_tenant(name)


def test_the_names_of_the_ledgers():
    assert tenancy("shop").name == "key/~tenants/shop"
    assert conversation_owners("trip").name == ledgers.conversation("trip").name
    assert possible_refusals_ledger("a").name == "refusals/a"


def test_only_equal_requests_of_one_client_share_a_ledger_of_forgotten_calls():
    requests = [("add", "ada", "1"), ("add", "ada", "1"), ("put", "ada", "1"), ("add", "bob", "1"), ("add", "ada", "2")]
    assert len({forgotten_ledger(*request).name for request in requests}) == 4


@pytest.mark.parametrize(
    ("fields", "entry"),
    [
        ({"failed": "step/trip/1/a/0", "agent": "shop/"}, ledgers.CallFailed("step/trip/1/a/0", "shop/")),
        ({"failed_site": "1a2b", "agent": "shop/"}, ledgers.ModelCallFailed("1a2b", "shop/")),
    ],
)
def test_a_conversation_stores_a_failure(fields, entry):
    assert (entry.to_fields(), ledgers.conversation("trip").parse(fields)) == (fields, entry)


@pytest.mark.parametrize(
    ("committed_by", "first_undo_epoch", "expected"),
    [(CommittedBy.COMPENSATION, None, True), (CommittedBy.COMPENSATION, 2, False), (CommittedBy.RESULT, None, False)],
)
def test_only_an_operator_closes_a_call_without_an_undo(committed_by, first_undo_epoch, expected):
    record = SimpleNamespace(committed_by=committed_by, key_first_epoch=first_undo_epoch)
    assert was_closed_without_undo(record) is expected
