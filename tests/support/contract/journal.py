"""What every journal keeps, whatever it is made of."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

from epochfence.clients.journal.interfaces import Done, Entry, Journal, RecordedAnswer, Start
from epochfence.clients.token import FenceToken
from epochfence.errors import FencedError, UsageError
from epochfence.protocol.vocabulary import Outcome

Scenario = Callable[[Journal], None]
TOPIC = "topic-1"
LARGEST = 2**63 - 1


def start(call_id: str = "call", epoch: int = 1, execution_id: str = "x1", incarnation: int = 7) -> Start:
    return Start(call_id, FenceToken(incarnation, epoch), execution_id)


def answer(
    payload: bytes | None = b"seat 7", outcome: Outcome = Outcome.SUCCESS, event_id: str = "e1"
) -> RecordedAnswer:
    return RecordedAnswer(event_id, outcome, payload)


def a_token_is_started_once_whoever_asks(journal: Journal) -> None:
    one, other = journal.starts(TOPIC, "gateway", "one"), journal.starts(TOPIC, "gateway", "other")
    assert one.begin([start()]) == [None]
    assert other.begin([start(execution_id="x2"), start(epoch=2, execution_id="x3")]) == [
        Entry(start(), "one", None),
        None,
    ]
    assert one.begin([start()]) == [Entry(start(), "one", None)]
    assert one.unsettled() == [Entry(start(), "one", None)]
    assert other.unsettled() == [Entry(start(epoch=2, execution_id="x3"), "other", None)]


def a_token_twice_in_one_batch_is_started_once(journal: Journal) -> None:
    one = journal.starts(TOPIC, "gateway", "one")
    assert one.begin([start(), start(execution_id="x2")]) == [None, Entry(start(), "one", None)]


def runners_and_topics_are_apart(journal: Journal) -> None:
    assert journal.starts(TOPIC, "gateway", "one").begin([start()]) == [None]
    assert journal.starts(TOPIC, "other-runner", "one").begin([start()]) == [None]
    assert journal.starts("topic-2", "gateway", "one").begin([start()]) == [None]


def a_later_call_with_the_same_id_starts_and_has_no_answer(journal: Journal) -> None:
    one = journal.starts(TOPIC, "gateway", "one")
    later = start(execution_id="x2", incarnation=8)
    assert one.begin([start(), later]) == [None, None]
    one.answer([(start(), answer())])
    one.settle([start()], 1_000)
    assert one.forget(2_000) == 1
    assert one.unsettled() == [Entry(later, "one", None)]


def an_answer_stands_until_it_is_settled_and_then_still_refuses_a_start(journal: Journal) -> None:
    one = journal.starts(TOPIC, "gateway", "one")
    one.begin([start(), start("silent")])
    one.answer([(start(), answer())])
    by_call = {entry.start.call_id: entry for entry in one.unsettled()}
    assert by_call == {"call": Entry(start(), "one", answer()), "silent": Entry(start("silent"), "one", None)}
    one.settle([start()], 1_000)
    assert [entry.start.call_id for entry in one.unsettled()] == ["silent"]
    assert one.begin([start(execution_id="x2")]) == [Entry(start(), "one", answer())]


def a_later_answer_to_the_same_start_replaces_the_one_before(journal: Journal) -> None:
    one = journal.starts(TOPIC, "gateway", "one")
    one.begin([start()])
    one.answer([(start(), answer())])
    unknown = answer(None, Outcome.UNKNOWN, "e2")
    one.answer([(start(), unknown)])
    assert one.unsettled() == [Entry(start(), "one", unknown)]


def empty_and_missing_payloads_differ(journal: Journal) -> None:
    one = journal.starts(TOPIC, "gateway", "one")
    one.begin([start("none"), start("empty")])
    one.answer([(start("none"), answer(None)), (start("empty"), answer(b""))])
    payloads = {entry.start.call_id: entry.answer.payload for entry in one.unsettled() if entry.answer}
    assert payloads == {"none": None, "empty": b""}


def what_was_not_started_here_cannot_be_answered_and_nothing_of_that_batch_is(journal: Journal) -> None:
    one, other = journal.starts(TOPIC, "gateway", "one"), journal.starts(TOPIC, "gateway", "other")
    one.begin([start()])
    other.begin([start("others")])
    for not_ours in (start("others"), start("nobodys"), start(execution_id="x2"), start(epoch=2)):
        with pytest.raises(UsageError, match="not started here"):
            one.answer([(start(), answer()), (not_ours, answer())])
    assert one.unsettled() == [Entry(start(), "one", None)]


def an_unanswered_start_goes_on_under_another_execution(journal: Journal) -> None:
    one = journal.starts(TOPIC, "gateway", "one")
    one.begin([start()])
    one.begin_again(start(execution_id="x2"))
    assert one.unsettled() == [Entry(start(execution_id="x2"), "one", None)]
    with pytest.raises(UsageError, match="not started here"):
        one.answer([(start(), answer())])
    one.answer([(start(execution_id="x2"), answer())])
    for answered_or_unknown in (start(execution_id="x3"), start("nobodys")):
        with pytest.raises(UsageError, match="waits for its answer"):
            one.begin_again(answered_or_unknown)


def a_former_life_is_fenced_in_all_that_it_writes(journal: Journal) -> None:
    former = journal.starts(TOPIC, "gateway", "one")
    former.begin([start()])
    present = journal.starts(TOPIC, "gateway", "one")
    writes: list[Callable[[], object]] = [
        lambda: former.begin([start(epoch=2)]),
        lambda: former.begin_again(start(execution_id="x2")),
        lambda: former.answer([(start(), answer())]),
        lambda: former.settle([start()], 1_000),
        lambda: former.move({0: 5}),
        lambda: former.unsettled(),
        lambda: former.forget(10_000),
    ]
    for write in writes:
        with pytest.raises(FencedError, match="'one'"):
            write()
    assert present.unsettled() == [Entry(start(), "one", None)]
    assert present.positions() == {}
    # Another owner, and another runner's owner of that name, are nobody's former life.
    journal.starts(TOPIC, "gateway", "two")
    journal.starts(TOPIC, "other-runner", "one")
    present.move({0: 5})


def positions_are_each_readers_own(journal: Journal) -> None:
    one, other = journal.starts(TOPIC, "gateway", "one"), journal.starts(TOPIC, "gateway", "other")
    one.move({0: 5, 3: LARGEST})
    one.move({0: 9})
    other.move({0: 1})
    journal.done_keys(TOPIC, "one").move({0: 2})
    journal.starts(TOPIC, "gateway/one", "x").move({0: 3})
    assert one.positions() == {0: 9, 3: LARGEST}
    assert other.positions() == {0: 1}
    assert journal.done_keys(TOPIC, "one").positions() == {0: 2}
    assert journal.starts(TOPIC, "gateway", "one/x").positions() == {}
    assert journal.starts("topic-2", "gateway", "one").positions() == {}


def only_what_is_settled_is_forgotten(journal: Journal) -> None:
    one, other = journal.starts(TOPIC, "gateway", "one"), journal.starts(TOPIC, "gateway", "other")
    one.begin([start("old"), start("new"), start("answered")])
    one.answer([(start("old"), answer()), (start("new"), answer()), (start("answered"), answer())])
    other.begin([start("others")])
    other.settle([start("others")], 1_000)
    one.settle([start("old")], 1_000)
    one.settle([start("new")], 2_000)
    one.settle([start("old")], 3_000)  # told again, it is not younger
    assert one.forget(2_000) == 1
    assert one.begin([start("old", execution_id="x2")]) == [None]
    assert one.begin([start("new", execution_id="x2")]) == [Entry(start("new"), "one", answer())]
    assert one.begin([start("others")]) == [Entry(start("others"), "other", None)]


def odd_names_come_back_as_they_were(journal: Journal) -> None:
    one = journal.starts(TOPIC, "läufer 'x'", "öwner")
    odd = start("a\0b ü :call % ?", LARGEST, "x1", LARGEST)
    one.begin([odd])
    one.answer([(odd, answer(bytes(range(256))))])
    assert one.unsettled() == [Entry(odd, "öwner", answer(bytes(range(256))))]
    keys = journal.done_keys(TOPIC, "ö")
    assert keys.finish([Done("a\0b:compensate", "x", b"\0")], 1) == [Done("a\0b:compensate", "x", b"\0")]
    for bad in ("", "a\0b"):
        with pytest.raises(UsageError):
            journal.starts(TOPIC, bad, "one")
        with pytest.raises(UsageError):
            journal.starts(TOPIC, "gateway", bad)
        with pytest.raises(UsageError):
            journal.done_keys(TOPIC, bad)


def a_key_is_done_once_and_the_first_execution_stands(journal: Journal) -> None:
    one, other = journal.done_keys(TOPIC, "one"), journal.done_keys(TOPIC, "other")
    assert one.done(["k", "l"]) == [None, None]
    first = Done("k", "x1", b"gone")
    assert one.finish([first, Done("l", "x2", None)], 1_000) == [first, Done("l", "x2", None)]
    assert other.finish([Done("m", "x3", b""), Done("k", "x4", None)], 2_000) == [Done("m", "x3", b""), first]
    assert other.done(["k", "nobodys", "l"]) == [first, None, Done("l", "x2", None)]
    assert journal.done_keys("topic-2", "one").done(["k"]) == [None]
    assert one.forget(2_000) == 2
    assert one.done(["k", "l", "m"]) == [None, None, Done("m", "x3", b"")]


def of_many_threads_one_starts_each_token(journal: Journal) -> None:
    def begin(number: int) -> list[int]:
        own = journal.starts(TOPIC, "gateway", f"owner-{number}")
        # Each in an order of its own: they must not wait for each other in a ring.
        calls = sorted(range(40), key=lambda call: hash((number, call)))
        given = own.begin([start(f"call-{call}", execution_id=f"x{number}") for call in calls])
        return [call for call, entry in zip(calls, given, strict=True) if entry is None]

    with ThreadPoolExecutor(8) as threads:
        started = [call for calls in threads.map(begin, range(8)) for call in calls]
    assert sorted(started) == list(range(40))


SCENARIOS: tuple[Scenario, ...] = (
    a_token_is_started_once_whoever_asks,
    a_token_twice_in_one_batch_is_started_once,
    runners_and_topics_are_apart,
    a_later_call_with_the_same_id_starts_and_has_no_answer,
    an_answer_stands_until_it_is_settled_and_then_still_refuses_a_start,
    a_later_answer_to_the_same_start_replaces_the_one_before,
    empty_and_missing_payloads_differ,
    what_was_not_started_here_cannot_be_answered_and_nothing_of_that_batch_is,
    an_unanswered_start_goes_on_under_another_execution,
    a_former_life_is_fenced_in_all_that_it_writes,
    positions_are_each_readers_own,
    only_what_is_settled_is_forgotten,
    odd_names_come_back_as_they_were,
    a_key_is_done_once_and_the_first_execution_stands,
    of_many_threads_one_starts_each_token,
)
