"""The promise: the backend holds the effects that the conversations know of, unless an operator was alerted."""

from collections import Counter

from tests.support.black_box.history import ABSENT, DONE, PENDING


class Judge:
    """`alerts`: the calls that still need an operator. `outers`: for an inner call, the calls that got its outcome."""

    def __init__(self, records, histories, alerts, outers):
        self._records = records
        self._standing = {record["call"]: record for record in records}
        self._histories = histories
        self._alerts = alerts
        self._outers = outers

    def faults(self):
        """Pairs of a kind and a detail."""
        for call_id in self._standing:
            if not self._is_known(call_id):
                yield "ghost write", call_id
        for call_id, count in Counter(record["call"] for record in self._records).items():
            if count > 1:
                yield "doubled call", call_id
        unexcused = [record for call_id, record in self._standing.items() if not self._is_escalated(call_id)]
        for job, count in Counter(record["job"] for record in unexcused).items():
            if count > 1:
                yield "doubled job", f"job {job}"
        for history in self._histories:
            for kind, call_id in self._wrong_beliefs(history):
                yield kind, f"{call_id} in conversation {history.name}"

    def _wrong_beliefs(self, history):
        for call_id, belief in history.beliefs.items():
            if belief == DONE:
                yield from self._missing(call_id, history)
            elif self._is_escalated(call_id):
                continue
            elif belief == ABSENT and call_id in self._standing:
                yield "told absent, but stands", call_id
            elif belief == PENDING:
                yield "outcome never told", call_id
        for call_id in sorted(history.held - self._standing.keys()):
            yield "hold lost", call_id

    def _missing(self, call_id, history):
        if call_id not in self._standing:
            yield "told done, but missing", call_id
            return
        for inner in self._standing[call_id]["inner"]:
            if inner not in history.beliefs:
                yield from self._missing(inner, history)

    def _is_escalated(self, call_id):
        return call_id in self._alerts or any(map(self._is_escalated, self._outers[call_id]))

    def _is_known(self, call_id):
        if call_id in self._alerts or any(history.beliefs.get(call_id) == DONE for history in self._histories):
            return True
        return any(map(self._is_known, self._outers[call_id]))
