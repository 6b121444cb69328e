"""Takes the steps of a calm run again, without a fence. A rollback calls each undo once, newest first."""

from contextlib import suppress
from functools import partial
from types import SimpleNamespace

from tests.support.black_box.bystanders.store import BackendError, Store
from tests.support.black_box.bystanders.undos import run_undo


def run_unfenced(plan, workload):
    """Returns the store, and the texts of the queued requests that an undo has cancelled."""
    store = Store(plan)
    undos = {}
    cancelled = []
    for number, taken in enumerate(workload):
        if taken.request is None:
            for call in reversed(taken.undone):
                if (undo := undos.pop(call.request.text, None)) is not None:
                    run_undo(call.tool.undo, undo, store, partial(store.write, author=undo.uuid, is_undo=True))
        elif _is_cancelled(plan, taken, workload[number + 1 : number + 2]):
            cancelled.append(taken.request.text)
        else:
            with suppress(BackendError):
                _write(plan, store, taken, undos)
    return store, cancelled


def _is_cancelled(plan, taken, following):
    """A calm run waits for the queue before each step, except before an undo that follows its call at once."""
    if taken.step.kind != "call" or not plan.tools[taken.request.action].cancels:
        return False
    return any(one.meets_queue for one in following)


def _write(plan, store, taken, undos):
    request = taken.request
    if taken.note_origin is not None:
        request = request._replace(path=store.find_note(taken.note_origin))
    before = store.read(request) if request.cells else None
    result = store.apply(request, request.text, uuid=request.text)
    if taken.step.kind == "call" and plan.tools[request.action].undo:
        undos[request.text] = SimpleNamespace(uuid=request.text, args=request._asdict(), before=before, result=result)
