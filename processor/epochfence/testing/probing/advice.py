"""The advice printed in the report of `probe`.

`FIX_BY_CHECK` has the default advice for each failed check. A `*_FIX` replaces it when the cause is more specific, and
a `*_HINT` is appended to it. A `*_NOTE` is an observation that fails no check. A `*_SKIP` says why one was not run.
In the texts, `observe`, `reset=`, `limit=` and `network=` are arguments of `probe`; most other options belong to
the tool's decorator. An option that one of the four kinds lacks is named only together with a decorator that has it.
"Answer" is the tool's result, and `settle` is how long after its timeout a request can still land.
"""

from epochfence.testing.probing.report import ProbeCheck

FIX_BY_CHECK = {
    ProbeCheck.FENCE_OPENS: "Fix the error above. Until then, Fence.open rejects this tool.",
    ProbeCheck.EFFECT: (
        "Choose arguments that the backend accepts and that change something, and let observe read that. If an earlier "
        "run has left the same effect, give reset=."
    ),
    ProbeCheck.UNDO_WITHOUT_EFFECT: (
        "The fence also undoes calls whose request never arrived, and undo.result is then None. Look for the effect by "
        "undo.uuid, and return quietly if there is none."
    ),
    ProbeCheck.UNDO_WITH_ANSWER: (
        "If the result is known, the undo may run only once, and a search may not show the effect yet. Use "
        "undo.result (JSON values) if that record holds undo.uuid, and also search by undo.uuid. Remove all parts of "
        "the effect."
    ),
    ProbeCheck.UNDO_TWICE: (
        "Make the undo idempotent: treat 'already gone' as success, write a value instead of subtracting, or send "
        "undo.uuid_for('refund') as the idempotency key of its request."
    ),
    ProbeCheck.UNDO_WITHOUT_ANSWER: (
        "Store this_call().uuid with the effect, and find it by undo.uuid if undo.result is None. If that search lags, "
        "raise settle above the lag."
    ),
    ProbeCheck.UNDO_LATE_EFFECT: (
        "A request can land after its first undo. Look at the backend in each run of the undo, and do not remember or "
        "cache that there was nothing to do."
    ),
    ProbeCheck.UNDO_SPARES_EQUAL_CALL: (
        "Find a created record by undo.uuid, never by undo.args alone. For a record that has a name, use "
        "fenced_overwrite with resource= and before=. Its undo restores what was there, or deletes if nothing was."
    ),
    ProbeCheck.UNDO_SPARES_NEWER_RECORD: (
        "Before deleting by undo.result, check that the record holds undo.uuid. Any undo can run again, also with "
        "deferred=False: after a late result, or when its own answer was lost."
    ),
    ProbeCheck.TENANTS_STAY_APART: (
        "Choose the account by this_call().tenant in the tool and in before, and by undo.tenant in the undo. If two "
        "tenants can change the same thing, declare shared=True."
    ),
    ProbeCheck.ONE_EFFECT_PER_KEY: (
        "Send this_call().uuid as the idempotency key, with an identical request in each attempt. If the backend "
        "ignores keys, the tool is not idempotent: use fenced_create or fenced_irreversible. If it refuses a "
        "repetition, give a lookup."
    ),
    ProbeCheck.LOOKUP_BEFORE_CALL: "Search by call.uuid. If nothing is found, return None: no error, no empty value.",
    ProbeCheck.LOOKUP_AFTER_CALL: (
        "The fence would conclude that there is no effect, and the call could be made twice. Search by the "
        "this_call().uuid that the tool has stored, and set settle well above the lag of the search."
    ),
    ProbeCheck.LOOKUP_IGNORES_EQUAL_CALL: (
        "A lost call would count as done. Store this_call().uuid with the effect, and search by call.uuid, not by "
        "call.args."
    ),
    ProbeCheck.REFUSAL: (
        "Declare refusals with no_effect=is_refusal or your own exception class, or with refused= if the tool returns "
        "its errors. Do so only if the tool writes nothing before the refused request."
    ),
    ProbeCheck.NETWORK_FAULTS: (
        "A call can stop between two requests, and an SDK can send one twice. Let the undo find each part of the "
        "effect by undo.uuid, also if other parts are missing. Its client must reconnect after a broken connection."
    ),
}

RESTORE_FIX = (
    "Let the undo write undo.before back, or delete if nothing was there. It must do so in each run, also if "
    "undo.result is None. Let before read all that the tool changes, and let resource name it."
)
UNDO_RECORDS_HINT = (
    "If the difference is only a record of the undo (a refund, a cancelled row, a version) or the order of rows, the "
    "undo may be right: let observe return only the active records, sorted."
)
UNSTABLE_STATE_FIX = (
    "Let observe return plain values in a fixed order, without clocks, counters or the writes of other tests."
)
BROKEN_CALLBACK_FIX = (
    "Correct this function of your test. A plain function runs in another thread, and an async one does not. "
    "It gets no arguments: to pass some, write lambda: function(…)."
)
NO_STATE_HINT = "observe returned None: it must return the backend's records, not print them or assert on them."
PREPARATION_FIX = (
    "Give the probe arguments that match the parameters of {tool} ({parameters}). For a method, pass instance.method. "
    "The functions in key, resource, labels and before get these arguments as one dict."
)
BEFORE_FIX = (
    "before gets the arguments as one dict. If the tool may create the record, let before return None for a missing "
    "one. Otherwise, give the probe the arguments of a record that exists."
)
UNSUITABLE_BEFORE_FIX = "Let before reach the backend in the same way as the undo does."
RECHECK_FIX = (
    "The undo reads before again, to spare an edit made outside the fence. Let before return only what the undo writes "
    "back, without clocks or counters, and lists in a fixed order. If reads lag, let the tool wait until its write is "
    "visible. fenced_overwrite(recheck=False) turns the check off."
)
DOUBTED_RESULT_HINT = "If that result is a success, write a failed= that does not match it, or failed=None."
DEFERRED_FIX = (
    "If the backend answers before its effect, as with a 202, add deferred=True, and set settle above the longest "
    "delay. Or let the tool wait for its effect. If only observe lags, let it read where the tool writes."
)
SHORT_SETTLE_FIX = "The last undo runs when settle has passed, so set settle above the longest delay of the effect."
HANG_FIX = "Give each request a timeout. If the function is only slow, raise limit=."
REUSED_KEY_FIX = (
    "After an undo the model may call again, and would be told of a success that has no effect. Send this_call().uuid "
    "as the idempotency key, not a value made from the arguments."
)
RETRY_RESULT_NOTE = "a retry returns a different result than the first attempt. The caller and the undo may get either"
LOOKUP_RESULT_NOTE = "lookup returns a different result than the tool. The caller and the undo may get either"
UNDECLARED_NOTE = "the refusal is not declared in no_effect=, so each refused call is in doubt until it settles"
AFTER_NOTE = (
    "the arguments do not explain what the tool writes, so a write that lands late looks like somebody's edit, and is "
    "escalated. To have it undone, add after=lambda undo: STATE, which returns what before= reads after the write"
)
EARLY_RETURN_NOTE = (
    "the effect was still visible when the undo returned. If the undo leaves its work to a background task, the fence "
    "will not see that task fail"
)
DELAYED_EFFECT_NOTE = (
    "the effect appears after the response, and an undo in between misses it. The fence runs the undo again after "
    "settle, so keep settle above the longest delay"
)
RETURNED_REFUSAL_FIX = (
    "Add refused=lambda result: …, for the results that prove that nothing was written. If its result does not show "
    "the refusal, let it raise."
)
REJECTED_RETRY_FIX = (
    "Remove failed=None, and add a lookup that finds the first answer. If this result is a success, write "
    "failed=lambda _: False."
)
DECLINED_REQUEST_FIX = (
    "Let lookup return None for the record of a declined request, or declare the refusal with no_effect=."
)

NOT_STARTED_SKIP = "{}. Give refused= arguments that only the write rejects"
NO_NEWER_RECORD_SKIP = (
    "after an undo, observe showed no effect of the next call: give other=, with arguments that have one"
)
SAME_RESOURCE_SKIP = (
    "a call on the tool's resource waits for the undo: give other=, with arguments for another resource"
)

COVERAGE_NOTE = (
    "Not reached: drivers with I/O in C (such as psycopg, sqlite3, gRPC and uvloop), subprocesses, long-lived threads "
    "and inner fenced calls"
)
VARYING_NUMBERS_NOTE = (
    "numbers such as ids differ between equal calls, so a counter that changes twice may go unnoticed: give a reset=, "
    "or leave those numbers out of observe"
)
PERSISTENT_CONNECTION_NOTE = (
    "the connection to {} was not broken, because it outlives the call and its client may not reconnect. To probe it, "
    "let the tool connect for each call in this test"
)
SDK_RETRY_FIX = (
    "If the effect is doubled, the SDK or the tool has sent its request again. Turn those retries off (slack_sdk: "
    "retry_handlers=[], redis-py: retry=Retry(NoBackoff(), 0), PyGithub: retry=None, boto3: total_max_attempts=1), or "
    "send this_call().uuid as an idempotency key. httplib2, beneath Google's client, has no such switch: send its "
    "request with google.auth's AuthorizedSession. If a part is missing, let the tool raise the error that it catches."
)
RETURNED_ERROR_FIX = (
    "Remove failed=None, or extend your own failed=, so that this result leaves the call in doubt. "
    "Do not put it into refused=: the request may have arrived."
)
SWALLOWED_ERROR_FIX = (
    "Let the tool raise the error that it catches. Or, if only a failure has this result, add failed=lambda result: …, "
    "with a condition that tells it from a success."
)
SWALLOWED_UNDO_ERROR_FIX = (
    "The fence would report the call as undone. Add `raise` to the undo's except block, or, if it calls a tool that "
    "returns its errors, `if is_error_result(result): raise RuntimeError(result)`. Ignore only the error that says "
    "that the effect is already gone."
)
INTERRUPTED_UNDO_FIX = (
    "An undo can stop between two requests. Let it remove each part of the effect, also if other parts are gone, and "
    "remove last what leads to the others. Its client must reconnect after a broken connection."
)
SWALLOWED_LOOKUP_ERROR_FIX = (
    "A lookup that cannot tell must raise. Add `raise` to its except block. If it calls a tool that returns its "
    "errors, add `if is_error_result(result): raise RuntimeError(result)`."
)
FALSE_REFUSAL_FIX = (
    "The failed request was not the first: the SDK has reconnected for a retry, or the tool polls or reads back after "
    "its write. Turn the SDK's retries off. Declare no_effect=is_refusal only if the write is the last request, and "
    "never let no_effect= or refused= cover a broken connection or a 5xx: such a result belongs in failed=."
)
FENCE_RETRY_FIX = (
    "The fence retries the whole tool. Give each of its writes an idempotency key, such as "
    "this_call().uuid_for('label'), and let a retry complete what is missing. Or make each write a tool of its own."
)
PARTIAL_EFFECT_FIX = (
    "A lookup must return a result only for a complete effect, and return None only if there is no part of it. Let "
    "it raise in between, or make each write a tool of its own. If the effect is doubled, turn the SDK's retries off."
)
NO_RECONNECT_FIX = (
    "Use a client or a pool that reconnects, or connect in each call. If a circuit breaker has opened, close it in "
    "reset=. network=False leaves this check out."
)


def get_default_fixes(*, has_before: bool) -> dict[ProbeCheck, str]:
    """The undo of a tool with `before` restores a value, so advice to search by UUID would mislead."""
    restoring_checks = [check for check in ProbeCheck if has_before and check.startswith("undo-")]
    return FIX_BY_CHECK | dict.fromkeys(restoring_checks, RESTORE_FIX)
