"""The part of the generator that depends on the run: which record a step takes, and whether a limit rules it out."""

from tests.support.black_box.bystanders.history import DONE, TakenStep
from tests.support.black_box.bystanders.limits import Limit
from tests.support.black_box.bystanders.network import now_s
from tests.support.black_box.bystanders.plan import MAX_DOWN_S, TIMEOUT_S
from tests.support.black_box.bystanders.store import OLD_NOTE_IDS


class Choices:
    """Each `choose_` method returns a TakenStep, or None to skip the step."""

    def __init__(self, plan, store, history):
        self._plan = plan
        self._store = store
        self._history = history
        self.pending_undos = [step for step in plan.steps if step.kind in ("rollback", "undo")]

    def choose_call(self, step):
        if step.takes_new_note and step.request.action == "edit_note" and self._may_edit_new_note():
            for call in reversed(self._history.list_calls(step.conversation)):
                note_id = self._store.find_note(call.request.text)
                if call.is_standing and note_id is not None:
                    return TakenStep(step, step.request._replace(path=note_id), call.request.text)
        if step.takes_new_note and step.request.action == "delete_note" and self._may_free_an_id():
            return TakenStep(step, step.request._replace(path=OLD_NOTE_IDS[-1]))
        return TakenStep(step, step.request)

    def _may_free_an_id(self):
        """Whether every undo would notice its reuse. In a calm run, it would shift the ids of the unfenced one."""
        plan = self._plan
        if plan.is_calm or plan.has_faults or any(step.overlaps for step in plan.steps):
            return False
        return not any(tool.is_deferred or tool.undo == "delete_by_id" for tool in plan.tools.values())

    def _may_edit_new_note(self):
        is_undone_once = not self._plan.has_faults and not self._plan.tools["edit_note"].is_deferred
        return is_undone_once or not self._plan.leaves_out(Limit.EDIT_OF_CREATED_RECORD)

    def choose_outside_write(self, step):
        taken = TakenStep(step, step.request)
        note_id, note = max(self._store.list_table("notes").items(), default=(0, None))
        if step.takes_new_note and note_id > OLD_NOTE_IDS[-1]:
            taken = TakenStep(step, step.request._replace(path=note_id), note["origin"])
            creator = self._history.calls.get(note["origin"])
            if creator is not None and not self._may_touch_note_of(creator, step.request.action):
                return None
        cells = set(taken.request.cells)
        writers = [call for call in self._history.calls.values() if cells.intersection(call.request.cells)]
        writers = list(filter(self._may_be_undone_later, writers))
        if self._plan.leaves_out(Limit.UNCHECKED_EDIT) and not all(map(_will_check_for_edit, writers)):
            return None
        if self._plan.leaves_out(Limit.EQUAL_EDIT) and self._repeats_write(taken.request, writers):
            return None
        return taken

    def _repeats_write(self, request, calls):
        call_ids = {call_id for call in calls for call_id in call.ids}
        values = {cell: self._store.predict_value(request, cell) for cell in request.cells}
        writes = [write for write in self._store.journal if write.author in call_ids and write.cell in values]
        return any(write.new == values[write.cell] for write in writes)

    def _may_touch_note_of(self, creator, action):
        if not self._may_be_undone_later(creator):
            return True
        if action == "edit_note":
            return not self._plan.leaves_out(Limit.UNCHECKED_EDIT)
        return creator.tool.undo != "delete_by_id" or not self._plan.leaves_out(Limit.UNCHECKED_ID)

    def _may_be_undone_later(self, call):
        """Judged by the manual's times, and not by the fence's state."""
        if call.told is None or call.is_undo_failing:
            return True
        if call.must_stand:
            return any(step.conversation == call.step.conversation for step in self.pending_undos)
        if call.told == DONE and not call.is_reported_undone:
            due_s = self._history.find_due_s(call)
            if due_s is None or now_s() < due_s:
                return True
        quiet_s = now_s() - call.last_active_s
        settle_s = self._plan.settle_s
        if call.has_met_fault or any(self._plan.crashes):
            return quiet_s < 2 * (TIMEOUT_S + max(settle_s, 30)) + MAX_DOWN_S
        return call.tool.is_deferred and quiet_s < settle_s + 1

    def choose_undo(self, step):
        calls = self._history.list_calls(step.conversation)
        if step.kind == "undo":
            standing = [call for call in reversed(calls) if call.must_stand and call.tool.undo]
            calls = standing[step.position :][:1]
        is_edited = any(self._has_standing_edit(call, calls) for call in calls if call.must_stand)
        if not calls or (is_edited and self._plan.leaves_out(Limit.EDIT_OF_CREATED_RECORD)):
            return None
        previous = self._history.workload[-1]
        meets_queue = previous.request is calls[-1].request and now_s() < calls[-1].last_active_s + 1
        return TakenStep(step, undone=tuple(calls), meets_queue=meets_queue)

    def _has_standing_edit(self, creator, undone):
        texts = {taken.request.text for taken in self._history.workload if taken.note_origin == creator.request.text}
        edits = [call for text, call in self._history.calls.items() if text in texts]
        return any(edit not in undone and not edit.is_reported_undone for edit in edits)


def _will_check_for_edit(call):
    return call.tool.rechecks and call.must_stand
