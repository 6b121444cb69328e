"""Counts one partition's decisions for the statistics in a verification report."""

from typing import Final

from epochfence.audit.verification.findings import Proof
from epochfence.protocol.decisions import Decision
from epochfence.protocol.ledgers import is_ledger_decision
from epochfence.protocol.vocabulary import Reason, Verdict

_COUNTER_BY_VERDICT: Final = {Verdict.OPEN: "calls", Verdict.COMMIT: "commits", Verdict.REJECT: "rejections"}


class DecisionCounter:
    def __init__(self, report: Proof) -> None:
        self._report = report
        self.newest_ms = 0
        self._out_of_order_count = 0
        self._max_out_of_order_ms = 0

    def count(self, decision: Decision) -> None:
        counts = self._report.counts
        counts["decisions"] += 1
        counter_name = _COUNTER_BY_VERDICT.get(decision.verdict)
        is_about_call = decision.call_seq != 0  # a call's decisions are numbered from 1
        if counter_name is not None and (is_about_call or not is_ledger_decision(decision)):
            counts[counter_name] += 1
        if decision.orphaned_effect:
            counts["orphaned_effects"] += 1
        if decision.dispatch is not None:
            counts["dispatches"] += 1
        timestamp_ms = decision.input.timestamp_ms
        if decision.reason is Reason.REPAIRED:
            # A repair has no input record, and so no timestamp.
            return
        if timestamp_ms < self.newest_ms:
            self._out_of_order_count += 1
            self._max_out_of_order_ms = max(self._max_out_of_order_ms, self.newest_ms - timestamp_ms)
        else:
            self.newest_ms = timestamp_ms

    def finish(self) -> None:
        self._report.departures += self._out_of_order_count
        self._report.largest_departure_ms = max(self._report.largest_departure_ms, self._max_out_of_order_ms)
