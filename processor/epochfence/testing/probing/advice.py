"""The usual fix for each finding of a probe."""

from epochfence.stories.probe_report import ProbeCheck

FIXES = {
    ProbeCheck.EFFECT: (
        "Choose arguments that the backend accepts and that change something, and let observe read that. If an earlier "
        "run has left the same effect, give reset=."
    ),
    ProbeCheck.UNDO_WITHOUT_EFFECT: (
        "The fence also undoes calls whose request never arrived, and undo.result is then None. Look for the effect by "
        "undo.uuid, and return quietly if there is none."
    ),
    ProbeCheck.UNDO_WITH_ANSWER: (
        "With the answer, the fence runs the undo only once, and a search may not show the effect yet. Use undo.result "
        "(JSON values) if it is not None, and search only without it. Remove all parts of the effect."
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
        "Find a created record by undo.uuid, never by undo.args alone. If the tool overwrites data, restore it with "
        "resource= and before=. If equal calls are meant to be one call, say so with key=."
    ),
    ProbeCheck.ONE_EFFECT_PER_KEY: (
        "Send this_call().uuid as the idempotency key, with an identical request in each try. If the backend ignores "
        "keys, remove idempotent=True. If it ignores them or refuses a repetition, give a lookup."
    ),
    ProbeCheck.LOOKUP_BEFORE_CALL: "Search by call.uuid. If nothing is found, return None: no error, no empty value.",
    ProbeCheck.LOOKUP_AFTER_CALL: (
        "The fence would take this effect for absent, and the call could be made twice. Search by the this_call().uuid "
        "that the tool has stored, and set settle well above the lag of the search."
    ),
    ProbeCheck.LOOKUP_IGNORES_EQUAL_CALL: (
        "A lost call would count as done. Store this_call().uuid with the effect, and search by call.uuid, not by "
        "call.args."
    ),
    ProbeCheck.REFUSAL: (
        "Declare refusals with no_effect=is_refusal or your own exception class, or with refused= if the tool returns "
        "its errors. Do so only if the tool writes nothing before the refused request."
    ),
}

RECORDS = (
    "If the difference is only a record of the undo (a refund, a cancelled row, a version) or the order of rows, the "
    "undo may be right: let observe return only what is in force, sorted."
)
UNSTEADY = "Let observe return plain values in a fixed order, without clocks, counters or the writes of other tests."
HELPER = "Correct this function of your test. A plain function runs in another thread, and an async one does not."
HANG = "Give each request a timeout. If the function is only slow, raise limit=."
REUSED_KEY = (
    "After an undo the model may call again, and would be told of a success that has no effect. Send this_call().uuid "
    "as the idempotency key, not a value made from the arguments."
)
EARLY_RETURN = (
    "the effect was still visible when the undo returned. If the undo leaves its work to a background task, the fence "
    "will not see that task fail"
)
