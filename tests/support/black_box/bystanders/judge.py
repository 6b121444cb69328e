"""Checks two properties by the store's journal and by what callers were told. It knows nothing of the fence.

No harm: each record has the value of its last write that stands, unless an alert names a later writer. No undo ever
changes what another has written, and an effect goes when its undo is due.

Transparency: a calm run ends as the unfenced one does, and an undo runs once unless its tool is deferred. No harm comes
first: an undo beneath a later call or edit is escalated, where the unfenced one overwrites. That is not compared.
"""

from collections import defaultdict

from tests.support.black_box.bystanders.history import DONE, NOT_DONE, PROMPT_S
from tests.support.black_box.bystanders.store import OLD_NOTE_IDS, OUTSIDER
from tests.support.black_box.bystanders.unfenced import run_unfenced


class Judge:
    def __init__(self, plan, store, history, alerted_ids, cancelled):
        self._plan = plan
        self._store = store
        self._history = history
        self._alerted_ids = alerted_ids
        self._cancelled = cancelled

    def find_faults(self):
        """The kind and the details of each."""
        faults = [*self._check_undos(), *self._check_records(), *self._check_reports()]
        faults += [*self._check_due_undos(), *self._check_late_results(), *self._check_counts()]
        if self._plan.is_calm:
            faults += [*self._compare_with_unfenced(), *self._count_undo_runs()]
        return faults

    # ---- no harm ----------------------------------------------------------------------------------------------------

    def _check_undos(self):
        """An undo takes its call's writes out of a cell's past. The cell must then have the last one that is left."""
        pasts = defaultdict(list)
        for write in self._store.journal:
            if write.old == write.new:
                continue
            if not write.is_undo:
                pasts[write.cell].append(write)
                continue
            past = pasts[write.cell] = [one for one in pasts[write.cell] if one.author != write.author]
            last_author, last_value = (past[-1].author, past[-1].new) if past else (None, None)
            if write.new == last_value:
                continue
            if last_author is None or write.old != last_value:
                yield "an undo brings back a record", str(write)
            elif last_author == OUTSIDER:
                yield "an undo harms a bystander", str(write)
            else:
                yield "an undo harms another call", str(write)

    def _check_records(self):
        standing = {OUTSIDER, *(call.ids[-1] for call in self._history.calls.values() if call.must_stand and call.ids)}
        allowed = defaultdict(lambda: [None])
        for write in self._store.journal:
            if write.is_undo or write.cell[0] == "counts":
                continue
            if write.author in standing:
                allowed[write.cell] = [write.new]
            else:
                allowed[write.cell] += [write.new] * (write.author in self._alerted_ids)
        for cell, values in allowed.items():
            if (value := self._store.cells.get(cell)) not in values:
                yield "wrong in the end", f"{cell} is {value}, and not one of {values}"

    def _find_effects(self, call_id, writes):
        """The call's writes that are the last change of their cells."""
        last_changes = {write.cell: write for write in writes if write.old != write.new}
        return [write for write in last_changes.values() if write.author == call_id and not write.is_undo]

    def _check_reports(self):
        """Only a deferred write that lands after the request may outlast the report."""
        for call, call_id, length in self._history.reports:
            for write in self._find_effects(call_id, self._store.journal[:length]):
                if not call.tool.is_deferred or write.at_s < call.undo_requested_s:
                    yield "reported undone, but stands", str(write)

    def _check_due_undos(self):
        for call in self._history.calls.values():
            if (due_s := self._history.find_due_s(call)) is None:
                continue
            writes = [write for write in self._store.journal if write.at_s <= due_s]
            for write in self._find_effects(call.ids[-1], writes):
                if write.at_s < call.undo_requested_s:
                    yield "an undo comes late", str(write)

    def _check_late_results(self):
        if any(self._plan.crashes):
            return
        for call in self._history.calls.values():
            if call.late_result_s is None or call.tool.undo is None or call.step.undo_fates:
                continue
            writes = [write for write in self._store.journal if write.at_s <= call.late_result_s + PROMPT_S]
            for write in self._find_effects(call.ids[-1], writes):
                yield "a ghost write outlasts its result", str(write)

    def _check_counts(self):
        for text, call in self._history.calls.items():
            if call.tool.undo is not None:
                continue
            count = self._store.cells.get(("counts", text), 0)
            is_alerted = not self._alerted_ids.isdisjoint(call.ids)
            if call.told == DONE and count == 0:
                yield "told done, but missing", text
            if count > 1 and not is_alerted:
                yield "doubled", text
            if call.told == NOT_DONE and count > 0 and not is_alerted and call.undo_requested_s is None:
                yield "told not done, but stands", text

    # ---- transparency -----------------------------------------------------------------------------------------------

    def _compare_with_unfenced(self):
        store, cancelled = run_unfenced(self._plan, self._history.workload)
        fenced, unfenced = _describe(self._store), _describe(store)
        contested = self._find_contested()
        for key in sorted(fenced.keys() | unfenced.keys(), key=str):
            name = key[1][0] if key[0] == "teams" else key[1]
            if fenced.get(key) != unfenced.get(key) and name not in contested:
                yield "differs from the unfenced run", f"{key} is {fenced.get(key)}, and not {unfenced.get(key)}"
        for text in cancelled:
            if text not in self._cancelled:
                yield "a queued job is not cancelled", text

    def _count_undo_runs(self):
        contested = self._find_contested()
        for text, call in self._history.calls.items():
            if call.told != DONE or _name_record(call) in contested:
                continue
            expected = 0 if call.must_stand else 1
            if call.undo_runs != expected and (call.must_stand or not call.tool.is_deferred):
                yield "an undo does not run once", f"that of {text} has run {call.undo_runs} times"

    def _find_contested(self):
        calls = self._history.calls.values()
        return {_name_record(call) for call in calls if call.is_beneath_later_call or call.is_beneath_edit}


def _name_record(call):
    """What the call locks, named as in `_describe`."""
    return call.request.team or call.note_origin or call.request.path


def _describe(store):
    """The data without UUIDs and new ids, which differ from run to run."""
    described = dict(store.cells)
    for note_id, note in store.list_table("notes").items():
        del described["notes", note_id]
        described["notes", note_id if note_id in OLD_NOTE_IDS else note["origin"]] = note["text"]
    return described
