"""The keys by which escalated calls are grouped, from decisions of the real fold."""

import shlex

import pytest

from epochfence.protocol.vocabulary import Outcome
from epochfence.stories import State
from epochfence.stories.causes import cause_key, has_cause, narrow_cause_key
from epochfence.wire import event_ids
from epochfence.wire.event_ids import ReasonCode
from tests.clients.unit.stories.test_stories import CHANCE, story_of
from tests.support.logs.builders import call, compensation, result, timeout


def failed_undo(why, detail=""):
    return compensation(2, Outcome.FAILED, event_id=event_ids.build_event_id(why, CHANCE, detail))


def escalated(*events):
    story = story_of(call(max_epochs=2), timeout(1), *events)
    assert story.state is State.NEEDS_A_PERSON
    return story


@pytest.mark.parametrize(
    ("events", "key"),
    [
        ([failed_undo(ReasonCode.NO_UNDO)], "no-undo"),
        ([failed_undo(ReasonCode.NESTED_NO_UNDO, "its inner call mail (a/b) was not undone")], "inner-call-no-undo"),
        ([failed_undo(ReasonCode.REFUSED, "order 7 has shipped")], "undo-refused"),
        ([failed_undo("error: RuntimeError", "503 for order 7")], "undo-failed-RuntimeError"),
        ([failed_undo("error: S3Error")], "undo-failed-S3Error"),
        ([failed_undo("error: ReadTimeout")], "undo-failed-ReadTimeout"),
        ([failed_undo(ReasonCode.NOT_UNDONE, "Ab12x: $(reboot)")], "undo-failed"),
        ([timeout(2)], "undo-unanswered"),
        ([compensation(2), result(1)], "effect-after-undo"),
    ],
)
def test_each_cause_has_a_key_that_needs_no_quotes(events, key):
    story = escalated(*events)
    assert cause_key(story) == key
    assert shlex.quote(narrow_cause_key(story)) == narrow_cause_key(story)


@pytest.mark.parametrize(
    "messages",
    [
        ("503 for order 7", "502 for order 4711"),
        ("no charge ch_AbCd", "no charge ch_9xYz"),
        ("no user 'ada lovelace' in eu-1", "no user 'bo' in us-2"),
        ("job 'NIGHTLY_SYNC' (ID='17') is busy", "job 'EXPORT' (ID='90210') is busy"),
        ("cannot write to ada@example.com", "cannot write to bo@example.org"),
        ("POST https://pay.example/refunds/ab failed", "POST https://pay.example/refunds/cd failed"),
        ("request deadbeef failed", "request 0b5e3a64-4d29-5e57-b2d8-a41c6f037c1f failed"),
    ],
)
def test_messages_that_differ_by_an_id_share_a_narrow_key(messages):
    first, second = (escalated(failed_undo("error: RuntimeError", message)) for message in messages)
    assert narrow_cause_key(first) == narrow_cause_key(second)


def test_a_narrow_key_selects_one_message_and_a_key_selects_all():
    down, closed = (escalated(failed_undo("error: RuntimeError", text)) for text in ("it is down", "account closed"))
    assert [has_cause(story, narrow_cause_key(down)) for story in (down, closed)] == [True, False]
    assert [has_cause(story, cause_key(down)) for story in (down, closed)] == [True, True]
    assert not has_cause(down, "undo-failed")
