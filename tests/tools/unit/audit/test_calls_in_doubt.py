"""People can tell a call that the fence has finished or kept from a call that a person has kept."""

import json
from collections import Counter

import pytest

from epochfence.audit import make_report, outcome_counts, read_timeline
from epochfence.audit.outcome_counts import OutcomeFilter
from epochfence.audit.render.timeline import page
from epochfence.audit.search import find_calls
from epochfence.audit.summaries import read_summaries
from epochfence.operations.publishing.records import OutcomeRecordEncoder
from epochfence.stories import State
from tests.support.logs.doubts import staged

ENDS = {
    "in time": ("done", None, None),
    "finished": ("done, finished by the fence", None, "another try"),
    "under way": ("running, the fence waits for its answer", None, None),
    "rolled back under way": ("being undone", None, None),
    "kept by the fence": ("kept by the fence", "fence", "lookup"),
    "kept and taken back": ("undone", None, "late answer"),
    "kept after its alarm": ("kept by the fence", "fence", "late answer"),
    "kept by a person": ("kept by a person", "person", None),
    "closed by a person": ("undone", None, None),
    "never answered": ("undone", None, None),
}


@pytest.fixture(scope="module")
def log():
    return staged()


@pytest.mark.parametrize("call_id", ENDS)
def test_the_story_the_timeline_and_the_published_record_say_who_has_ended_the_doubt(log, call_id):
    (story,) = read_summaries(log, [call_id])
    record = json.loads(OutcomeRecordEncoder(10_000).encode(story))
    assert (story.headline, record["kept_by"], record["finished_by"]) == ENDS[call_id]
    assert f">{story.headline}</span>" in page(read_timeline(log, call_id))
    assert story.command is None


def test_a_call_that_the_fence_has_kept_names_no_person_and_no_undo(log):
    (story,) = read_summaries(log, ["kept after its alarm"])
    assert story.cause == "send_mail timed out after 20 ms. The fence kept it after 100 ms, with its late answer."
    assert story.to_json(bodies=True)["answer"] == "mail 1"


@pytest.mark.parametrize("at_once", [1, 2_000])
def test_the_counts_agree_with_the_stories(log, at_once, monkeypatch):
    monkeypatch.setattr(outcome_counts, "_BATCH_SIZE", at_once)
    report = make_report(log)
    assert report.outcomes == {"send_mail": Counter(story.state for story in read_summaries(log, ENDS))}
    assert {(group.state, group.reason) for group in report.groups if "fence" in group.reason} == {
        (State.DONE, "finished by the fence, with another try"),
        (State.KEPT, "kept by the fence, with its late answer"),
        (State.KEPT, "kept by the fence, with the answer that its lookup found"),
    }


@pytest.mark.parametrize("text", ["", "send_mail"])
@pytest.mark.parametrize(
    ("wanted", "call_ids"),
    [
        (OutcomeFilter(recovered=True), {call_id for call_id, end in ENDS.items() if end[2]}),
        (OutcomeFilter(state=State.KEPT, recovered=True), {"kept by the fence", "kept after its alarm"}),
        (OutcomeFilter(state=State.RUNNING), {"under way"}),
        (OutcomeFilter(outcome_unknown=True), {"under way", "rolled back under way", "never answered"}),
    ],
)
def test_a_search_chooses_them(log, text, wanted, call_ids):
    found = find_calls(log, text, wanted)
    assert ({story.call_id for story in found.summaries}, found.total) == (call_ids, len(call_ids))
