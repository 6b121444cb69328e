"""The fold of holds, in every order of the steps of its writers.

A writer reads the ledger, and appends in a second step. A release is accepted only if the ledger has not grown.
"""

import json

import pytest

from epochfence.calls.ledgers import holds
from epochfence.calls.ledgers.holds import (
    ORIGINAL_CALLER,
    ForcedUndo,
    Holder,
    HoldRelease,
    LegacyWithheldMark,
    RepeatRequest,
)
from epochfence.wire.call_names import CallRef

LEDGER = holds.ledger(CallRef("key/visa", 7))
ADA, BOB = Holder("ada", "ada@1"), Holder("bob", "bob@2")


def stored(entry):
    return json.loads(json.dumps(entry.to_fields()))


def steps_of(writer, entries):
    """The writer and the ledger after its next step. A writer is (its plans, the count and entry that it has read)."""
    (plan, *rest), seen = writer
    if isinstance(plan, RepeatRequest | ForcedUndo):
        return (tuple(rest), None), (*entries, plan)
    if seen is None:
        release = holds.build_release(holds.fold(entries, None), plan, "group")
        return ((tuple(rest), None) if release is None else ((plan, *rest), (len(entries), release))), entries
    count, release = seen
    return ((tuple(rest), None), (*entries, release)) if count == len(entries) else (((plan, *rest), None), entries)


def all_ledgers(*plans):
    """Each ledger at the end of some order."""
    waiting, visited = [(tuple((tuple(plan), None) for plan in plans), ())], set()
    while waiting:
        writers, entries = state = waiting.pop()
        if state in visited:
            continue
        visited.add(state)
        if not any(plan for plan, _ in writers):
            yield entries
        for number, writer in enumerate(writers):
            if writer[0]:
                after, grown = steps_of(writer, entries)
                waiting.append(((*writers[:number], after, *writers[number + 1 :]), grown))


def gets_the_answer(entries, repetition):
    return not holds.fold(entries[: entries.index(repetition) + 1], None).is_withheld


def test_when_all_holders_release_in_any_order_exactly_one_release_is_the_last():
    ends = list(
        all_ledgers(
            [ORIGINAL_CALLER], [ORIGINAL_CALLER], [RepeatRequest("a", ADA), ADA], [RepeatRequest("b", BOB), BOB, BOB]
        )
    )
    assert {holds.fold(entries, None).final_release.holder for entries in ends} == {ORIGINAL_CALLER, ADA, BOB}
    for entries in ends:
        releases = [entry for entry in entries if isinstance(entry, HoldRelease)]
        assert [release.is_last for release in releases] == [False] * (len(releases) - 1) + [True]
        assert len({release.holder for release in releases}) == len(releases)


def test_a_call_ends_only_if_no_holder_that_has_got_the_answer_is_left():
    staying = RepeatRequest("b", BOB)
    ends = list(all_ledgers([ORIGINAL_CALLER], [RepeatRequest("a", ADA), ADA], [staying], [RepeatRequest("c", None)]))
    assert {(gets_the_answer(entries, staying), holds.fold(entries, None).should_undo) for entries in ends} == {
        (True, False),
        (False, True),
    }


def test_each_conversation_that_has_got_the_answer_is_known_at_the_end():
    repetitions = [RepeatRequest("a", ADA), RepeatRequest("c", None)]
    for entries in all_ledgers([ORIGINAL_CALLER], [repetitions[0], ADA], [repetitions[1]], [ForcedUndo()]):
        answered = {one.conversation for one in repetitions if gets_the_answer(entries, one)}
        assert holds.fold(entries, None).conversations == answered
        padded = [{"conversation": None, "outer": None} | stored(entry) for entry in entries]  # formats 4 to 10
        assert tuple(map(LEDGER.parse, padded)) == entries
        assert tuple(LEDGER.parse(stored(entry)) for entry in entries) == entries


@pytest.mark.parametrize(
    ("earlier", "holders"), [((), {ORIGINAL_CALLER}), ((HoldRelease(ORIGINAL_CALLER, "g", False),), {ADA})]
)
def test_the_outer_call_holds_its_own_call_once(earlier, holders):
    entries = [RepeatRequest("b", BOB), *earlier, RepeatRequest("a", ADA)]
    assert holds.fold(entries, "ada").holders - {BOB} == holders


def test_the_entries_of_the_earlier_version_are_holds_and_a_mark_that_releases_nothing():
    fields = [{"conversation": "a", "outer": "ada"}, {"withheld": True}, {"conversation": "b", "outer": "bob"}]
    entries = [LEDGER.parse(one) for one in fields]
    folded = holds.fold(entries, None)
    assert (entries[1], folded.holders) == (LegacyWithheldMark(), {ORIGINAL_CALLER, Holder("ada")})
    assert (folded.is_withheld, folded.should_undo) == (True, False)


def test_a_holder_outside_of_any_conversation_holds_and_nobody_is_told():
    folded = holds.fold([RepeatRequest(None, ADA)], None)
    assert (folded.holders, folded.conversations) == ({ORIGINAL_CALLER, ADA}, set())


@pytest.mark.parametrize("fields", [{}, {"release": 7}, {"outer": None}])
def test_an_entry_of_another_program_is_skipped(fields):
    assert LEDGER.parse(fields) is None
