"""Six hours of a shop with three tenants, in a file. Two hours ago, `charge` was down for half an hour for two of them.

Of 120 charges, half were undone and half escalated. Besides, the undo of a parcel is overdue.
"""

import json
from dataclasses import replace

from epochfence.protocol.vocabulary import Cause, Outcome
from epochfence.system.clock import wall_clock_ms
from epochfence.wire.event_ids import build_event_id
from tests.support.logs import builders
from tests.support.logs.file_clock import PREFIX, FastLog

MINUTE_MS = 60_000
TENANTS = ("acme", "birch", "cobalt")
ERROR = "the gateway answered 503, and its body was " + "very " * 50 + "long indeed"
_STEPS = 360


class OutageLog:
    """Has `calls` healthy calls, with the orders from 1 on. `began_ms` is the start of the outage."""

    def __init__(self, path, calls, prefix=PREFIX):
        self.path, self.prefix, self.added_count = path, prefix, 0
        self._log = log = FastLog(path, 0.25, prefix=prefix)
        first_ms = log.now_ms - log.now_ms % (10 * MINUTE_MS)
        self.began_ms = first_ms + 240 * MINUTE_MS
        with log:
            for minute in range(0, _STEPS, 10):
                log.now_ms = first_ms + minute * MINUTE_MS
                orders = range(calls * minute // _STEPS + 1, calls * (minute + 10) // _STEPS + 1)
                opened = self._open("shop/reserve", orders, TENANTS)
                log.send(*(log.result(one, b'{"returned":"reserved"}') for one in opened))
                if 240 <= minute < 270:
                    self._fail_charges(range(1_000_000 + 4 * minute, 1_000_040 + 4 * minute))
            (parcel,) = self._open("post/ship", [2_000_000], TENANTS[2:])
            self._time_out([parcel], Cause.WATCHDOG)

    def _open(self, tool, orders, tenants, **terms):
        """All in one millisecond."""
        calls = []
        for order in orders:
            arguments = json.dumps({"@tenant": tenants[order % len(tenants)], "order": order}).encode()
            call = self._log.tool_call(f"step/chat-{order}/1/call/0", arguments)
            calls.append(replace(call, tool=tool, **({"max_epochs": 3} | terms)))
        return self._log.send(*calls)

    def _time_out(self, opened, cause=Cause.DEADLINE):
        timeouts = (builders.timeout(1, cause, call_id=one.call_id) for one in opened)
        self._log.send(*(replace(one, event_id=self._log.new_id()) for one in timeouts))

    def _answer_undos(self, opened, epoch, outcome):
        why = ("error: BankError", ERROR) if outcome is Outcome.FAILED else ("", "")
        answers = []
        for one in opened:
            event_id = build_event_id(why[0], self._log.new_id(), why[1])
            names = {"call_id": one.call_id, "incarnation": one.incarnation, "event_id": event_id}
            answers.append(builders.compensation(epoch, outcome, **names))
        self._log.send(*answers)

    def _fail_charges(self, orders):
        opened = self._open("shop/charge", orders, TENANTS[:2])
        self._time_out(opened)
        self._answer_undos(opened, 2, Outcome.FAILED)
        self._answer_undos(opened[:20], 3, Outcome.OK)
        self._answer_undos(opened[20:], 3, Outcome.FAILED)

    def add_running_calls(self, tool, orders):
        self.added_count += len(orders)
        self._log.now_ms = wall_clock_ms()
        with self._log:
            self._open(tool, orders, TENANTS, timeout_ms=600 * MINUTE_MS)
