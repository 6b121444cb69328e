"""A planner and a view of its calls, as two Faust agents.

    EPOCHFENCE_COMPILE=0 pip install '.[faust]'
    epochfence topics apply
    epochfence run                                          # in a terminal of its own
    faust -A examples.faust_planner worker --without-web    # at the top of the repository

Each record of the topic `…orders` (its value is an order's number) opens a call. The view prints a line for each call
that has come to an end. Deadlines are the watchdog's: a planner in Faust has no moment at which it is sure to run.
"""

import json
import sys

import faust

from epochfence.broker import find_cluster
from epochfence.clients.call_ids import for_business_key
from epochfence.clients.faust import decisions_topic, event_topic
from epochfence.log.committed_decision import CommittedDecision
from epochfence.protocol.events import ToolCall
from epochfence.protocol.vocabulary import Orphans, Policy, Verdict
from epochfence.settings import load_settings

output = sys.stdout  # the worker turns what is printed later into warnings of its log
settings = load_settings()
app = faust.App(
    f"{settings.topic_prefix}faust-planner",
    broker="kafka://" + find_cluster(settings).replace(",", ";"),
    topic_disable_leader=True,  # one topic less that Faust would make for itself
)
orders = app.topic(f"{settings.topic_prefix}orders", value_serializer="raw")
tool_calls = event_topic(app, ToolCall, settings)
decisions = decisions_topic(app, settings)


@app.agent(orders)
async def plan(stream: faust.StreamT[bytes]) -> None:
    """Open a call for each order. Faust may bring an order again: it has the same call_id, and is no second call.

    The log forgets a call_id after `retention_ms`. The call has its record's time, so it is rejected as EXPIRED then.
    """
    async for event in stream.events():
        order = event.value.decode()
        call = ToolCall(
            event_id=f"{event.message.topic}[{event.message.partition}]@{event.message.offset}",
            call_id=for_business_key("ship", order),
            tool="ship",
            arguments=event.value,
            idempotency_key="",
            timeout_ms=30_000,
            policy=Policy.COMPENSATE,
            orphans=Orphans.COMPENSATE,
            max_epochs=8,
            runner="gateway",
            source="faust-planner",
            occurred_at_ms=round(event.message.timestamp * 1000),
        )
        await tool_calls.send(value=call)


@app.agent(decisions)
async def view(stream: faust.StreamT[CommittedDecision]) -> None:
    """Tell of each call that ends. It only looks: nothing is sent because of what it reads."""
    async for committed in stream:
        decision = committed.decision
        if decision.verdict is Verdict.COMMIT:
            line = {"call_id": decision.call_id, "epoch": decision.committed_epoch, "by": decision.committed_by}
            print(json.dumps(line), file=output, flush=True)
