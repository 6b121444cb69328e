"""The story of a call in people's words, from decisions of the real fold."""

import json
import random
import subprocess
from dataclasses import replace

import pytest

from epochfence.clients import call_ids
from epochfence.conventions.relations import get_conversation, get_parent_id
from epochfence.errors import UsageError
from epochfence.protocol.vocabulary import Cause, Orphans, Outcome, Policy
from epochfence.stories import State, Story, state_of_record
from epochfence.stories.bodies import decode_body
from epochfence.stories.causes import format_group_reason
from epochfence.stories.commands import format_command, suggest_commands
from epochfence.stories.states import parse_state
from epochfence.text.secret_masking import mask_credentials
from epochfence.wire import event_ids
from epochfence.wire.call_names import get_undo_target, to_undo_id
from tests.support.logs.builders import Log, call, compensation, result, timeout

CHANCE = "0" * 32
CHARGE = {"tool": "shop/charge_card", "arguments": b'{"card":"4242","cents":900,"order":4711}'}


def story_of(*events):
    """Each event comes half a second after the one before."""
    log, story = Log(), Story(events[0].call_id)
    for number, event in enumerate(events, 1):
        story.take(log.say(event, 500 * number), event)
    return story


def raised(epoch, message="503"):
    return compensation(
        epoch, Outcome.UNKNOWN, event_id=event_ids.build_event_id("error: RuntimeError", CHANCE, message)
    )


def kept(epoch):
    said = event_ids.build_event_id(event_ids.ReasonCode.KEPT, CHANCE, "operator ada: the customer wants it")
    return compensation(epoch, event_id=said, execution_id=event_ids.ReasonCode.KEPT)


NO_UNDO = compensation(2, Outcome.FAILED, payload=b"no undo")
REFUSED = result(1, Outcome.FAILURE, payload=b'{"error":"Refused","message":"card declined"}')


@pytest.mark.parametrize(
    ("events", "state", "words"),
    [
        ([], State.RUNNING, "is running."),
        ([result(1)], State.DONE, "succeeded after 500 ms."),
        ([REFUSED], State.FAILED, "failed without an effect: Refused: card declined."),
        ([timeout(1)], State.BEING_UNDONE, "timed out after 500 ms and has not answered. It is being undone."),
        (
            [timeout(1), compensation(2)],
            State.UNDONE,
            "timed out after 500 ms and has not answered. It is undone, but the tool never answered.",
        ),
        (
            [timeout(1), raised(2), result(1), raised(3, "503 from /refunds")],
            State.NEEDS_A_PERSON,
            "timed out after 500 ms and succeeded 1 s later. The undo has failed 2 times: RuntimeError: 503 from "
            "/refunds. The effect stands, as far as the log knows.",
        ),
        (
            [timeout(1), compensation(2), result(1)],
            State.NEEDS_A_PERSON,
            "timed out after 500 ms and succeeded 1 s later. The success came after the undo. An effect may stand.",
        ),
        (
            [timeout(1), raised(2), raised(3), kept(3)],
            State.KEPT,
            "timed out after 500 ms and has not answered. The undo failed 2 times: RuntimeError: 503. Operator ada "
            "decided that the effect stays: the customer wants it.",
        ),
    ],
)
def test_a_call_is_told_in_a_word_and_a_sentence(events, state, words):
    story = story_of(call(max_epochs=3, **CHARGE), *events)
    assert (story.state, story.sentence) == (state, f"charge_card for order 4711 {words}")
    assert (story.command is not None) == (state is State.NEEDS_A_PERSON)


def test_an_alarm_and_the_short_json_have_no_argument():
    story = story_of(call(max_epochs=2, **CHARGE), timeout(1), raised(2))
    assert "4711" not in str(story) + json.dumps(story.to_json())
    assert story.to_json(bodies=True)["arguments"]["order"] == 4711


def test_a_tool_without_an_undo_is_not_advised_to_be_undone_again():
    story = story_of(call(max_epochs=2), timeout(1), NO_UNDO)
    assert [step.command for step in suggest_commands(story)] == [
        "epochfence resolve 7 --no-effect",
        "epochfence resolve 7 --keep --note 'WHY'",
    ]


def test_a_fences_tool_without_an_undo_is_known_although_no_compensator_has_answered():
    opening = call(max_epochs=2, runner="shop", source="shop", labels={"conversation": "c1"})
    story = story_of(opening, timeout(1), timeout(2, Cause.WATCHDOG))
    assert story.command == "epochfence resolve 7 --no-effect"
    not_started = result(1, Outcome.FAILURE, payload=b'{"not_started":true}')
    assert story_of(opening, timeout(1), not_started, compensation(2)).sentence == (
        "reserve timed out after 500 ms and did not start. By this answer, there is nothing to undo."
    )


def test_a_tool_that_has_raised_is_not_said_to_have_never_answered():
    error = result(1, Outcome.UNKNOWN, event_id=event_ids.build_event_id("error: OSError", CHANCE, "reset"))
    story = story_of(call(), error, compensation(2))
    assert story.sentence.endswith("OSError: reset. It is undone, but the tool never said whether it had an effect.")
    assert "never answered" not in format_group_reason(story)


def test_a_call_that_a_person_has_closed_keeps_what_is_known_of_its_effect():
    by_hand = compensation(
        2, event_id=event_ids.build_event_id(event_ids.ReasonCode.UNDONE_BY_HAND, CHANCE, "operator ada")
    )
    silent, late = ([call(max_epochs=2), timeout(1), NO_UNDO, *answer] for answer in ([], [result(1)]))
    assert story_of(*silent, by_hand).sentence.endswith("Operator ada recorded that no effect stands.")
    epoch_by_hand = replace(timeout(2, Cause.OPERATOR), event_id=f"keeping/{CHANCE}")
    late, by_hand = [*late, epoch_by_hand], replace(by_hand, epoch=3)  # an OK covers only effects before its epoch
    assert story_of(*late, by_hand).sentence.endswith("Operator ada recorded that the effect is gone.")
    assert (
        format_group_reason(story_of(*late, kept(3)))
        == "timed out, then succeeded; the tool has no undo; closed by an operator"
    )


def test_calls_that_wait_for_a_person_are_grouped_by_their_late_answers():
    late = [[], [result(1)], [REFUSED]]
    assert [format_group_reason(story_of(call(max_epochs=2), timeout(1), NO_UNDO, *answer)) for answer in late] == [
        "timed out; the tool has no undo",
        "timed out, then succeeded; the tool has no undo",
        "timed out, then failed without an effect; the tool has no undo",
    ]


@pytest.mark.parametrize(
    ("said", "answer"),
    [
        ({"content": [{"type": "text", "text": "ch_1"}], "isError": False}, "ch_1"),
        ({"content": [{"type": "text", "text": "{}"}], "structuredContent": {"id": 1}}, {"id": 1}),
        ({"content": [{"type": "image"}]}, {"content": [{"type": "image"}]}),
        ({"content": 7}, {"content": 7}),
    ],
)
def test_a_call_of_the_proxy_is_told_with_the_clients_arguments_and_the_servers_answer(said, answer):
    body = b'{"account":"","arguments":{"order":4711},"by":"host","environment":"fe5c","request":"3489-1"}'
    story = story_of(call(arguments=body), result(1, payload=json.dumps(said).encode()))
    assert story.sentence.startswith("reserve for order 4711 succeeded")
    assert [story.to_json(bodies=True)[name] for name in ("arguments", "answer")] == [{"order": 4711}, answer]


def test_an_undo_that_was_on_its_way_ends_a_kept_call():
    assert story_of(call(max_epochs=2), timeout(1), raised(2), kept(2), compensation(2)).state is State.UNDONE


@pytest.mark.parametrize(
    ("events", "state"),
    [([], State.BEING_UNDONE), ([compensation(2)], State.UNDONE), ([raised(2)], State.NEEDS_A_PERSON)],
)
def test_a_succeeded_call_has_the_state_of_the_call_that_undoes_it(events, state):
    undo = story_of(call(max_epochs=2), timeout(1, Cause.CANCELLED), *events)
    undo.call_id = to_undo_id("7")
    story = story_of(call(), result(1)).with_undo(undo)
    assert story.state is state
    assert story.command == ("epochfence resolve undo/7" if state is State.NEEDS_A_PERSON else None)


@pytest.mark.parametrize("seed", range(4))
def test_the_decisions_and_the_table_give_the_same_word(seed):
    chance, seen = random.Random(seed), set()
    for _ in range(300):
        terms = {"orphans": chance.choice([Orphans.REPORT, Orphans.COMPENSATE]), "max_epochs": chance.randint(3, 5)}
        terms["idempotency_key"] = "k"
        log, story = Log(), Story("7")
        story.take(log.say(call(policy=chance.choice([Policy.REPLAY, Policy.COMPENSATE]), **terms), 1))
        for number in range(12):
            live = log.record.live_epoch
            outcome = chance.choice([Outcome.SUCCESS, Outcome.FAILURE, Outcome.UNKNOWN])
            events = [timeout(live), timeout(live, Cause.OPERATOR), compensation(live), raised(live)]
            events += [result(chance.choice([1, live]), outcome, execution_id=str(number))]
            story.take(log.say(kept(live) if story.command and number % 2 else chance.choice(events), 1))
            is_last_try = log.record.cleanup_in_flight and log.record.live_epoch >= log.record.max_epochs
            if is_last_try:
                assert story.state in (State.BEING_UNDONE, State.NEEDS_A_PERSON)
            elif state_of_record(log.record) is State.KEPT:  # a record does not show an undo after the keep
                assert story.state in (State.KEPT, State.UNDONE)
            else:
                assert story.state is state_of_record(log.record), log.decisions
            seen.add(story.state)
    assert seen == set(State) - {State.ERROR}  # only the MCP proxy closes a call so


def test_the_conversation_of_a_call_without_labels_is_read_from_its_id():
    first = call_ids.for_step("a/b c", 1, "x")
    inner = call_ids.for_step(first, "book", "inside")
    again = call_ids.for_business_key("again", inner, "1")
    assert {get_conversation(one, {}) for one in (first, inner, again, to_undo_id(first))} == {"a/b c"}
    assert (get_parent_id(first, {}), get_parent_id(inner, {})) == (None, first)
    assert get_conversation(call_ids.for_business_key("refund", "7"), {}) is None


def test_the_id_of_an_undo_fits_and_names_its_call():
    long = "x" * 256
    assert len(to_undo_id(long)) < 100
    assert (get_undo_target(to_undo_id("7"), {}), get_undo_target(to_undo_id(long), {"undoes": long})) == ("7", long)
    assert get_undo_target("7", {"undoes": "8"}) is None


@pytest.mark.parametrize("detail", ["a/b", "100%2F", "x" * 5_000, "\x00\x1b[2J\ud800"])
def test_a_remark_is_bounded_and_leaves_the_reason_before_the_last_slash(detail):
    said = event_ids.build_event_id("error: OSError", CHANCE, detail)
    assert said.rpartition("/")[0] == "error: OSError"
    assert said.isprintable()
    assert event_ids.parse_event_reason(said) == ("error: OSError", event_ids.sanitize_detail(detail))
    assert len(event_ids.sanitize_detail(detail)) <= event_ids.MAX_DETAIL_CHARS


def test_credentials_in_an_error_are_hidden():
    text = "401 for 'https://ada:pw@api.test/v1?key=sk1&n=2' with Bearer abcdefgh.123"
    assert mask_credentials(text) == "401 for 'https://***@api.test/v1?key=***&n=***' with Bearer ***"


@pytest.mark.parametrize(
    "text",
    [
        "Server=db;User Id=ada;Password=s3&cr3t;Encrypt=true",
        "failed: {'host': 'db', 'password': 'a s3cr3t'}",
        "[['account', 'prod'], ['password', 's3cr3t']]",
        "Max retries exceeded with url: /?password=s3cr3t&user=ada (Caused by a timeout)",
        '{"client_secret":"s3cr3t"}',
    ],
)
def test_a_password_in_a_connection_string_or_a_printed_value_is_hidden(text):
    assert "cr3t" not in mask_credentials(text)
    assert mask_credentials("invalid token: expired") == "invalid token: expired"


@pytest.mark.parametrize("call_id", ["a b", "$(true)`x`'\"", "--apply", "a\nb\u202e'!"])
def test_a_command_gives_the_shell_the_id_as_one_word(call_id):
    line = format_command("resolve", call_id, "--no-effect")
    assert line.isprintable()
    script = f"epochfence() {{ printf '%s\\0' \"$@\"; }}; {line}"
    words = subprocess.run(["bash", "-c", script], capture_output=True, check=True).stdout.decode().split("\0")[:-1]
    assert words in (["resolve", call_id, "--no-effect"], ["resolve", "--no-effect", "--", call_id])


@pytest.mark.parametrize("body", [b"\xff", b"NaN", b'"\\ud800"', b"[" * 100_000, b""])
def test_every_body_has_a_json_form(body):
    json.dumps(decode_body(body), ensure_ascii=False, allow_nan=False).encode()


def test_an_unknown_outcome_names_the_known_ones():
    assert parse_state("Needs-a-person") is State.NEEDS_A_PERSON
    with pytest.raises(UsageError, match="being-undone"):
        parse_state("gone")
