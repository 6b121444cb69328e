"""Follow a call to the later call that took its place, so that a rollback acts on the right one.

A call_id has only one result. If `book_flight` fails without an effect and is requested again, it therefore *reruns* as
a new call, whose id is built from the first id and a run number. A tool that was suspended to ask for user input
resumes in the same way. Each run of a call with a deduplication key has the first id and its own number in its labels.
"""

from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import get_failure_kind
from epochfence.calls.keys.identity import build_run_id
from epochfence.calls.rollback.call_reader import CallReader
from epochfence.calls.rollback.plan_types import LoadedCall, RollbackCandidate, SkipReason
from epochfence.clients.outcomes import Failed
from epochfence.protocol.conventions.no_effect import NoEffectKind
from epochfence.protocol.conventions.relations import KEY_LABEL, KEY_RUN_LABEL, RESUMED_FROM_LABEL


async def fetch_latest_call_id(call_log: CallLog, call_id: str) -> str:
    """Return the id of the latest run, which is `call_id` unless that has failed."""
    first_id = call_id
    run_number = 1
    state = await call_log.fetch_state(call_id)
    while isinstance(state, Failed):
        state = await call_log.fetch_state(build_run_id(first_id, run_number))
        if state is not None:
            call_id = state.call_id
        run_number += 1
    return call_id


async def find_resuming_run(call_log: CallLog, reader: CallReader, loaded: LoadedCall) -> LoadedCall | None:
    """Return the run that resumed this call, or the call itself if it resumes another. Otherwise return None.

    That run has inherited the suspended call's nested calls, so they must not be undone without it.
    """
    run: LoadedCall | SkipReason = loaded
    while isinstance(run, LoadedCall) and run.is_suspended and KEY_LABEL in run.call.labels:
        next_id = await _fetch_next_run_id(call_log, run)
        run = await reader.read_or_cancel(RollbackCandidate(next_id))
    if not isinstance(run, LoadedCall) or run.is_suspended:
        return None
    return run if RESUMED_FROM_LABEL in run.call.labels else None


async def _fetch_next_run_id(call_log: CallLog, suspended: LoadedCall) -> str:
    """The next run may belong to another conversation."""
    first_id = suspended.call.labels[KEY_LABEL]
    run_number = int(suspended.call.labels[KEY_RUN_LABEL]) + 1
    while get_failure_kind(await call_log.fetch_state(build_run_id(first_id, run_number))) is NoEffectKind.NOT_STARTED:
        run_number += 1
    return build_run_id(first_id, run_number)
