"""Which earlier call of a finishing tool gives its answer to an equal call."""

import asyncio

import pytest

from epochfence.calls import ledgers
from epochfence.calls.call_log import LedgerRecord
from epochfence.calls.finishing.duplicate_calls import DuplicateDetector, target_digest
from epochfence.calls.finishing.duplicate_index import DuplicateIndex
from epochfence.calls.ledgers import CallRequested, InterimReported, OutcomeReported
from epochfence.clients.function_runner import NoEffect
from tests.support.logs.scripted_calls import FAILS, REFUSES, Reply, about, now, scenario


def request(call_id, seat=b"seat", tool="book", **fields):
    return CallRequested(call_id, tool, "", request_digest=target_digest(seat), **fields)


def left(call_id):
    return InterimReported(call_id, "book", "")


def index_of(entries):
    index = DuplicateIndex(1)
    for number, entry in [*enumerate(entries, 1)] * 2:  # parallel calls read the same entries
        index.apply(LedgerRecord(number, 0, entry))
    return index


def ids(requests):
    return "".join(numbered.entry.call_id for numbered in requests)


A, B, OWN = request("a"), request("b"), request("own")
RERUN = request("rerun", rerun_of="own")


@pytest.mark.parametrize(
    ("entries", "before", "untold", "follows_a"),
    [
        ([A, left("a"), OWN], "a", "a", True),
        ([A, left("a")], "a", "a", False),
        ([A, OWN, left("a"), B, RERUN], "a", "", False),
        ([A, left("a"), OWN, left("a")], "a", "a", True),
        ([A, B, left("a"), left("b"), OWN], "ba", "ba", False),
        ([A, B, left("a"), left("b"), OutcomeReported("b", "", None), OWN], "ba", "a", False),
        ([request("x", rerun_of="a"), left("x"), OWN], "x", "x", True),
        ([request("a", parent_id="o"), request("b", tool="mail"), request("c", b"other"), OWN], "", "", False),
    ],
)
def test_only_the_entries_before_the_first_request_of_a_call_count(entries, before, untold, follows_a):
    index = index_of(entries)
    assert (ids(index.duplicates_before(RERUN)), ids(index.abandoned_before(RERUN))) == (before, untold)
    assert index.directly_follows_abandoned(RERUN, "a") is follows_a


@pytest.mark.parametrize(("entries", "later"), [([OWN, A], ""), ([OWN, A, left("own"), B, request("c"), RERUN], "cb")])
def test_only_a_call_after_the_caller_has_left_replaces_a_rerun(entries, later):
    assert ids(index_of(entries).duplicates_since_abandoned(RERUN, "own")) == later


def test_a_success_is_read_again_after_a_new_request_for_its_id():
    index = index_of([A, B])
    index.succeeded = {"a", "b"}
    index.apply(LedgerRecord(3, 0, A))
    assert index.succeeded == {"b"}


async def find_followed(replica, entries, replaces=None):
    """The call that the last entry follows, for a process that has only the log."""
    for entry in entries:
        head = await replica.calls.log.ledger(ledgers.conversation("trip")).append(entry)
    duplicates = DuplicateDetector(replica.calls.log, replica.calls.unfinished)
    return await duplicates.find_original("trip", head, entries[-1], replica.tool, replaces)


@pytest.mark.parametrize(("entries", "replaces"), [([A, left("a"), OWN], None), ([OWN, left("own"), A, RERUN], "own")])
@pytest.mark.parametrize("case", ["equal", "undone", "refused", "other seat", "other tool"])
@scenario
async def test_a_call_is_followed_only_if_it_is_equal_and_its_effect_stands(fleet, entries, replaces, case):
    first = await fleet.replica(in_doubt="finish", name="mail" if case == "other tool" else "book")
    fleet.tool.replies = [REFUSES] if case == "refused" else []
    await first.book("a", "other" if case == "other seat" else "seat", conversation=None)
    if case == "undone":
        await first.calls.undo("a")
    replica = await fleet.replica(in_doubt="finish")
    followed = await find_followed(replica, [request("a", b"other"), *entries], replaces)
    assert followed == ("a" if case == "equal" else None)


@pytest.mark.parametrize(
    ("refusal", "followed"), [(b'{"not_started":true}', "a"), (b'{"same_as":"a"}', "a"), (b"sold out", None)]
)
@scenario
async def test_a_call_that_never_started_does_not_hide_a_kept_answer(fleet, refusal, followed):
    replica = await fleet.replica(in_doubt="finish")
    fleet.tool.replies = [Reply(31), Reply(error=lambda: NoEffect(refusal), lands=None)]
    await replica.book("a", "seat", conversation=None)
    await asyncio.sleep(2)
    await replica.book("b", "seat", conversation=None)
    assert await find_followed(replica, [A, B, OWN]) == followed


@pytest.mark.parametrize(("takes", "followed", "ends_at"), [(12.9, None, 12.9), (13.1, "a", 13)])
@scenario
async def test_a_call_of_another_replica_has_its_caller_until_its_lease_ends(fleet, takes, followed, ends_at):
    first, second = [await fleet.replica(in_doubt="finish") for _ in range(2)]
    fleet.tool.replies = [Reply(takes)]
    await first.start("a", "seat", conversation=None)
    assert (await find_followed(second, [A, OWN]), now()) == (followed, about(ends_at))


@pytest.mark.parametrize(("options", "followed"), [({}, None), ({"undo": None}, "a")])
@scenario
async def test_a_given_up_call_is_followed_only_if_nothing_undoes_it(fleet, options, followed):
    replica = await fleet.replica(in_doubt="finish", **options)
    fleet.tool.replies = [FAILS]
    await replica.book("a", "seat", conversation=None)
    assert await find_followed(replica, [A, left("a"), OWN]) == followed
