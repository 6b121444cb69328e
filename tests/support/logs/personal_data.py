"""Calls with a marker in every place that a sender's data can take, for a FastLog."""

from dataclasses import replace

from epochfence.protocol.events import Compensation, Timeout
from epochfence.protocol.vocabulary import Cause, Outcome
from epochfence.wire import event_ids

SECRET = b"Erika-Mustermann"


def give_up(log, opened):
    return log.send(Timeout(log.new_id(), opened.call_id, 1, opened.incarnation, Cause.DEADLINE, "test", log.now_ms))


def personal_calls(log, name, body=SECRET):
    """A call that is done, one that fails and is undone at the second try, and a ledger."""
    text = body.decode()
    calls = (log.tool_call(f"{name}/{end}", body) for end in ("done", "undone"))
    done, undone = log.send(*(replace(call, labels={"customer": text, text: "x"}) for call in calls))
    failure = event_ids.build_event_id("error: ValueError", log.new_id(), text)
    log.send(log.result(done, body), replace(log.result(undone, body * 400), outcome=Outcome.UNKNOWN, event_id=failure))
    for epoch, outcome, why in (
        (2, Outcome.FAILED, event_ids.ReasonCode.NOT_UNDONE),
        (3, Outcome.OK, event_ids.ReasonCode.UNDONE_BY_HAND),
    ):
        ids = (
            event_ids.build_event_id(why, log.new_id(), text),
            undone.call_id,
            epoch,
            undone.incarnation,
            log.new_id(),
        )
        log.send(Compensation(*ids, outcome, body, "test", log.now_ms))
    log.send(log.entry(f"resource/{name}/{text}", body))
