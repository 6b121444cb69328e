"""From an order's number to its calls: find, conversation, the counts, and the calls that wait."""

import json
from collections import Counter

import pytest

from epochfence.audit import make_report, outcome_counts, read_timeline, search
from epochfence.audit.escalated_calls import EscalatedCalls
from epochfence.audit.outcome_counts import OutcomeFilter
from epochfence.audit.search import find_calls
from epochfence.audit.summaries import read_conversation, read_summaries
from epochfence.audit.time_ranges import ALL_TIME, TimeRange, format_timestamp
from epochfence.clients.call_ids import for_step
from epochfence.clients.ledgers import Ledgers
from epochfence.clients.operator import Operator
from epochfence.protocol.admission import Parameters
from epochfence.protocol.vocabulary import Outcome
from epochfence.stories import State
from epochfence.testing import MemoryCluster, run
from epochfence.wire.call_names import to_undo_id
from tests.support.logs import staged_incident as shop
from tests.support.logs.builders import call, compensation, result, timeout
from tests.support.logs.memory_archive import MemoryArchive
from tests.support.processes.audit_verb import run_audit


@pytest.fixture(scope="module")
def log():
    cluster = MemoryCluster()

    async def scene():
        async with cluster.connect() as connection:
            await shop.stage(connection)

    run(scene())
    return cluster


def ids(found):
    return {story.call_id for story in found.summaries}


@pytest.mark.parametrize(
    ("text", "call_ids"),
    [
        ("4711", {shop.RESERVE, shop.CHARGE, shop.KEYED}),
        ("#4711", {shop.RESERVE, shop.CHARGE, shop.KEYED}),
        ("order #4711", {shop.RESERVE, shop.CHARGE}),
        ("order 4711", {shop.RESERVE, shop.CHARGE}),
        ('{"order": 4711}', {shop.RESERVE, shop.CHARGE}),
        ("order=14711", {for_step(f"{shop.CONVERSATION}b", 0, "call")}),
        ("order ch_1", set()),
        ("CH_1", {shop.CHARGE}),
        ("ZOË'S", {shop.RESERVE}),
        ("account suspended", {shop.CHARGE, shop.STUCK_UNDO}),
        ("eclin", {"declined"}),
        ("taken back", {shop.TAKEN_BACK}),
        ("nowhere", set()),
    ],
)
def test_a_text_is_found_in_ids_arguments_answers_and_errors(log, text, call_ids):
    assert ids(find_calls(log, text)) == call_ids


def test_a_label_is_found_with_its_name_and_the_notes_of_the_proxy_are_not_searched():
    archive = MemoryArchive()
    body = b'{"arguments":{"order":1},"by":"host","environment":"fe5c","request":"3489-4711"}'
    archive.say(call(call_id="proxied", occurred_at_ms=archive.now_ms, arguments=body))
    archive.say(call(call_id="labelled", occurred_at_ms=archive.now_ms, labels={"ticket": "4711"}))
    assert [ids(find_calls(archive, text)) for text in ("4711", "ticket 4711", "order 1")] == [
        {"labelled"},
        {"labelled"},
        {"proxied"},
    ]


def test_a_longer_number_is_counted_and_shown_on_request(log):
    assert find_calls(log, "4711").partial_matches >= 1
    assert (
        len(ids(find_calls(log, "4711", anywhere=True)) - ids(find_calls(log, "4711")))
        == find_calls(log, "4711").partial_matches
    )


def test_a_longer_number_is_listed_only_with_a_warning(monkeypatch, capfd):
    archive = MemoryArchive()
    archive.say(call(call_id="ship/715", occurred_at_ms=archive.now_ms))
    archive.now_ms += 3_600_000
    archive.say(call(call_id="ship/71599", occurred_at_ms=archive.now_ms))
    since = format_timestamp(archive.now_ms - 60_000).replace(" UTC", "Z").replace(" ", "T")

    def find(*words):
        return run_audit(monkeypatch, capfd, archive, "find", "715", *words)

    assert "ship/71599" in find("--since", since).out
    assert "no call in this range has the text as a whole word" in find("--since", since).err
    assert "whole word" not in find().err + find("--since", since, "--anywhere").err
    assert "1 more with the text" in find().err
    filtered = find("--outcome", "done").err
    assert "--anywhere" in filtered
    assert "1 more" not in filtered


@pytest.mark.parametrize("few", [1_000, 0], ids=["by stories", "by the overview"])
@pytest.mark.parametrize("text", ["", "order"])
def test_the_filters_agree_with_the_counts(log, monkeypatch, few, text):
    monkeypatch.setattr(search, "_MAX_DIRECT_READS", few)
    monkeypatch.setattr(outcome_counts, "_BATCH_SIZE", 1)
    found = {str(state): find_calls(log, text, OutcomeFilter(state=state)).total for state in State}
    assert found == {"being undone": 0, "error": 0} | shop.STATES
    assert ids(find_calls(log, text, OutcomeFilter("reserve", State.UNDONE, outcome_unknown=True))) == {"silent"}


def test_the_newest_calls_are_given_with_the_number_of_all(log):
    found = find_calls(log, "", OutcomeFilter("reserve"), limit=2)
    assert (len(found.summaries), found.total) == (2, 6)


def test_the_report_counts_each_call_once_and_advises_by_tool(log):
    report = make_report(log)
    assert sum(report.outcomes.values(), Counter()) == shop.STATES
    assert report.outcomes["shop/charge"] == {State.NEEDS_A_PERSON: 2, State.FAILED: 1}
    assert report.without_undo == {"shop/mail"}
    assert ("shop/charge", "needs a person", "taken back; the undo fails: RuntimeError: 503: account suspended", 1) in [
        group[:4] for group in report.groups
    ]


def test_a_conversation_has_its_keyed_and_inner_calls_and_no_others(log):
    stories = read_conversation(log, shop.CONVERSATION, ALL_TIME)
    assert {story.call_id for story in stories} == {shop.RESERVE, shop.INNER, shop.CHARGE, shop.KEYED, shop.MAIL}


def test_a_call_that_was_taken_back_reads_so_in_its_timeline(log):
    assert read_timeline(log, shop.TAKEN_BACK).story.state is State.UNDONE
    assert read_timeline(log, shop.STUCK_UNDO).story.command == f"epochfence resolve {to_undo_id(shop.STUCK_UNDO)}"


def test_a_forgotten_call_and_a_later_one_with_its_id_have_a_story_each():
    archive = MemoryArchive(Parameters(retention_ms=1_000))
    archive.say(call(occurred_at_ms=archive.now_ms), result(1))
    archive.now_ms += 3_600_000
    archive.say(call(call_id="other", occurred_at_ms=archive.now_ms))
    archive.say(call(occurred_at_ms=archive.now_ms))
    assert [story.state for story in read_summaries(archive, ["7"])] == [State.DONE, State.RUNNING]


def test_a_story_is_whole_although_the_range_has_only_its_end():
    archive = MemoryArchive()
    archive.say(call(occurred_at_ms=archive.now_ms, labels={"order": "4711"}))
    archive.say(timeout(1))
    archive.now_ms += 3_600_000
    since_ms = archive.now_ms
    archive.say(compensation(2))
    (story,) = find_calls(archive, within=TimeRange(since_ms)).summaries
    assert story.sentence.startswith("reserve for order 4711 timed out after 20 ms")


def test_the_waiting_calls_follow_the_log_and_ledgers_are_no_calls():
    async def scene():
        cluster = MemoryCluster()
        async with cluster.connect() as connection:
            await shop.stage(connection)
            await Ledgers(connection, "test").append("order/4711", b"4711", keep_ms=1_000)
            waiting = EscalatedCalls(cluster)
            waiting.refresh()
            assert {story.call_id for story in waiting.summaries} == shop.NEEDING_A_PERSON
            await shop.give_up_a_charge(connection, "new")
            async for _ in Operator(connection, "ada").no_effect(to_undo_id(shop.STUCK_UNDO)):
                pass
            waiting.refresh()
            assert {story.call_id for story in waiting.summaries} == shop.NEEDING_A_PERSON - {shop.STUCK_UNDO} | {"new"}
            assert find_calls(cluster, "4711").total == 3
            assert "UNRECOGNIZED" not in json.dumps(make_report(cluster).to_json())

    run(scene())


def test_another_try_of_a_waiting_call_is_counted_without_reading_its_past_again(monkeypatch):
    archive = MemoryArchive()
    archive.say(call(occurred_at_ms=archive.now_ms, max_epochs=2))
    archive.say(timeout(1))
    archive.say(compensation(2, Outcome.FAILED))
    waiting = EscalatedCalls(archive)
    waiting.refresh()
    monkeypatch.setattr("epochfence.audit.escalated_calls.read_summaries", None)
    archive.say(compensation(2, Outcome.FAILED))
    waiting.refresh()
    assert [story.undo_failures for story in waiting.summaries] == [2]
    archive.say(compensation(2))
    waiting.refresh()
    assert waiting.summaries == []


@pytest.mark.parametrize(
    ("words", "code", "said"),
    [
        (["find", "4711"], 0, "3 calls: 2 done, 1 needs a person"),
        (["find", "nowhere"], 1, "no call matches"),
        (["find", "--tool", "chrage"], 2, "Did you mean shop/charge?"),
        (["find", "--tool", "invoice", "--outcome", "kept"], 1, "no call matches"),
        (["find", "--outcome", "gone"], 2, "needs-a-person"),
        (["find"], 2, "give a text"),
        (["find", " "], 2, "is empty"),
        (["find", "x" * 2_000], 2, "too long"),
        (["find", "\udcff"], 2, "UTF-8"),
        (["conversation", "\udcff"], 2, "UTF-8"),
        (["conversation", "4711"], 1, "`epochfence audit find` takes any text"),
    ],
)
def test_the_verbs_say_how_a_search_ended(log, monkeypatch, capfd, words, code, said):
    told = run_audit(monkeypatch, capfd, log, *words)
    assert told.code == code
    assert said in told.err


def test_the_verb_prints_what_a_person_copies_whole_and_a_strangers_text_harmless(log, monkeypatch, capfd):
    out = run_audit(monkeypatch, capfd, log, "find", "--outcome", "needs-a-person").out
    assert shop.STUCK_UNDO in out.split()
    assert f"epochfence resolve {shop.CHARGE}\n" in out
    assert f"epochfence resolve {shop.MAIL}\n" not in out
    assert all(line.isprintable() for line in out.split("\n"))
