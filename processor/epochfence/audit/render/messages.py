"""User-facing text for audit output: escaping helpers, explanations of decisions, and advice for operators.

`explain_decision` picks a template by verdict and reason, giving for example "Rejected: epoch 1 is over, and epoch 2 is
live." The advice concerns *outstanding* effects: side effects of aborted calls that may still exist. `log_options` are
the CLI options that select the log, and are appended to suggested commands.

The texts use the manual's terms. An *epoch* is one attempt at a tool or its undo, and only the *live* one may report a
result. OK is the result of a successful undo, and is *final* if the tool promises that no effect can follow it.
"""

from collections.abc import Collection, Mapping, Sequence

from epochfence.conventions.endings import Closer, parse_resolution, prepares_manual_resolution
from epochfence.protocol.decisions import Decision, Dispatch
from epochfence.protocol.vocabulary import EventType, Reason, Status, Verdict
from epochfence.stories import State, state_after
from epochfence.stories.commands import SuggestedCommand, format_tool_option
from epochfence.stories.sentences import describe_orphan, short_tool_name
from epochfence.text.formatting import ellipsize, pluralize, printable
from epochfence.wire.call_names import TRANSACTION


def truncate(text: str, max_chars: int) -> str:
    return ellipsize(printable(text), max_chars, count_ellipsis=True)


def escape_mermaid(text: str) -> str:
    """Replace anything that could be Mermaid syntax with a numeric entity."""
    return "".join(c if c.isalnum() or c in " _.,()-?" else f"#{ord(c)};" for c in printable(text))


_DOUBLE_COMPENSATION_TEXT = "it is the second OK for one key: an operator has answered too, or the undo ran twice."

DECISION_TEMPLATES: dict[tuple[Verdict, Reason], str] = {
    (Verdict.OPEN, Reason.NONE): "Opened: epoch {live} is live, and the tool may run.",
    (Verdict.FENCE, Reason.NONE): "Fenced: epoch {live} is live now. Answers for older epochs are rejected.",
    (Verdict.FENCE, Reason.FENCED_BEFORE_OPEN): "Cancelled: the timeout came before its call, so the call never opens.",
    (Verdict.FENCE, Reason.OUTCOME_UNKNOWN): (
        "Fenced: epoch {epoch} may have had an effect, so epoch {live} is live now."
    ),
    (Verdict.FENCE, Reason.COMPENSATION_FAILED): (
        "Fenced: the compensation of epoch {epoch} failed. Epoch {live} tries again."
    ),
    (Verdict.COMMIT, Reason.NONE): (
        "Committed: the {by} of epoch {committed} decides the call. Its outcome is {outcome}."
    ),
    (Verdict.COMMIT, Reason.DOUBLE_COMPENSATION): (
        f"Committed by the {{by}} of epoch {{committed}}, but {_DOUBLE_COMPENSATION_TEXT}"
    ),
    (Verdict.SETTLE, Reason.NONE): (
        "Settled: any late effect is undone in epoch {live}. The commit of epoch {committed} stays."
    ),
    (Verdict.SETTLE, Reason.DOUBLE_COMPENSATION): (
        f"Settled: any late effect is undone in epoch {{live}}, but {_DOUBLE_COMPENSATION_TEXT}"
    ),
    (Verdict.ESCALATE, Reason.EPOCHS_EXHAUSTED): "Escalated: no epoch is left, so a person must act.",
    (Verdict.ESCALATE, Reason.OUTCOME_UNKNOWN): (
        "Escalated: the call was open when the log was copied, and its outcome was lost with the old log."
    ),
    (Verdict.REJECT, Reason.STALE_EPOCH): "Rejected: epoch {epoch} is over, and epoch {live} is live.",
    (Verdict.REJECT, Reason.FUTURE_EPOCH): "Rejected: epoch {epoch} has not begun. Epoch {live} is live.",
    (Verdict.REJECT, Reason.MALFORMED): "Rejected: a field is missing or out of range.",
    (Verdict.REJECT, Reason.UNKNOWN_CALL): "Rejected: the call was never opened, or is forgotten.",
    (Verdict.REJECT, Reason.DUPLICATE): "Rejected: it repeats an earlier event.",
    (Verdict.REJECT, Reason.CONFLICT): "Rejected: it contradicts an earlier event of the call.",
    (Verdict.REJECT, Reason.ALREADY_COMMITTED): (
        "Rejected: epoch {committed} has committed, so there is nothing to end."
    ),
    (Verdict.REJECT, Reason.WRONG_SPEAKER): (
        "Rejected: the wrong program answers in epoch {live}. A result answers a CALL, and a compensation answers a "
        "COMPENSATE."
    ),
    (Verdict.REJECT, Reason.FENCED_BEFORE_OPEN): "Rejected: the call was cancelled before it could open.",
    (Verdict.REJECT, Reason.CLOSED): "Rejected: the call is cancelled, so there is nothing to end.",
    (Verdict.REJECT, Reason.WRONG_INCARNATION): (
        "Rejected: it belongs to another call with this call_id. The incarnation of this call is {incarnation}."
    ),
    (Verdict.REJECT, Reason.DOUBLE_COMPENSATION): f"Rejected: {_DOUBLE_COMPENSATION_TEXT}",
    (Verdict.REJECT, Reason.EXPIRED): "Rejected: the event is too old. Its call may have run already and be forgotten.",
    (Verdict.REJECT, Reason.MISROUTED): (
        "Rejected: the record is in the wrong partition, or its key is not the call_id."
    ),
    (Verdict.REJECT, Reason.UNDECODABLE): "Rejected: the record is not an event of this topic.",
    (Verdict.REJECT, Reason.OVERSIZED): "Rejected: its arguments or payload are larger than max_body_bytes.",
}
"""A template for each (verdict, reason) that an event can get."""


_STATE_QUERY_TEMPLATES = {
    Reason.WRONG_INCARNATION: "A client asked how the call stands. This changes nothing.",
    Reason.UNKNOWN_CALL: "A client asked how the call stands, and there is no such call.",
}
_KEPT_TEMPLATES = {
    Closer.PERSON: "Kept: a person has decided that the effect stays. Epoch {live} closes the call.",
    Closer.FENCE: "Kept: the fence has taken the late success as the answer. Epoch {live} closes the call.",
}
"""By who chose to leave an aborted call's effect in place. Users know the agent library as "the fence"."""
_RECORDED_AS_UNDONE_TEMPLATE = (
    "Recorded: an operator says that no effect remains. This runs no undo and no check. Epoch {live} closes the call."
)


def explain_decision(decision: Decision) -> str:
    """Explain a decision in plain English. The result contains no client-supplied text."""
    fallback = "{verdict} {reason}: a newer version of epochfence explains it."
    template = DECISION_TEMPLATES.get((decision.verdict, decision.reason), fallback)
    if decision.is_question:
        template = _STATE_QUERY_TEMPLATES[decision.reason]
    elif decision.reason is Reason.CONFLICT and decision.event is EventType.TOOL_CALL:
        template = "Rejected: a call with this call_id exists already. Its sender learns how that call stands."
    elif state_after(decision) is State.ERROR:
        return "Closed after the tool's error. Its effect is unknown, and no undo runs."
    elif state_after(decision) is State.KEPT:
        template = _KEPT_TEMPLATES[parse_resolution(decision).closed_by]
    elif _is_recorded_as_undone(decision):
        template = _RECORDED_AS_UNDONE_TEMPLATE
    elif decision.verdict is Verdict.FENCE and prepares_manual_resolution(decision):
        return f"Fenced: epoch {decision.live_epoch} is live now, so that an operator can close the call. No undo runs."
    sentences = [
        template.format(
            live=decision.live_epoch,
            epoch=_format_optional(decision.epoch),
            committed=_format_optional(decision.committed_epoch),
            by="result" if decision.committed_by is None else str(decision.committed_by).lower(),
            outcome=_format_optional(decision.committed_outcome),
            incarnation=_format_optional(decision.incarnation),
            verdict=decision.verdict,
            reason=decision.reason,
        )
    ]
    if decision.orphaned_effect:
        sentences.append(f"It reports {describe_orphan(decision.outcome)}.")
    if decision.unsettled:
        sentences.append("The call is unsettled: any late effect must be undone.")
    if decision.reported and decision.verdict in (Verdict.COMMIT, Verdict.SETTLE):
        sentences.append("This may have missed a late effect, so a person must act.")
    if decision.status is Status.ESCALATED and decision.verdict is not Verdict.ESCALATE:
        sentences.append("A person must still act.")
    return " ".join(sentences)


def _is_recorded_as_undone(decision: Decision) -> bool:
    is_first_ok = decision.verdict in (Verdict.COMMIT, Verdict.SETTLE) and decision.reason is Reason.NONE
    return is_first_ok and parse_resolution(decision).closed_by is Closer.PERSON


def format_dispatch(dispatch: Dispatch) -> str:
    """Describe a dispatch. The result contains unescaped client-supplied text, such as the tool name and key."""
    arguments = "no arguments" if dispatch.arguments is None else f"{len(dispatch.arguments)} B of arguments"
    runner = "" if dispatch.runner is None else f", to be run by {dispatch.runner}"
    return (
        f"{dispatch.action} {dispatch.tool} with token ({dispatch.incarnation}, {dispatch.epoch}), attempt "
        f"{dispatch.attempt}, key {dispatch.idempotency_key}, {arguments}{runner}"
    )


_MAX_NAMES_SHOWN = 5
_MAX_NAME_CHARS = 40


def format_outstanding_effects(count_by_tool: Mapping[str | None, int]) -> str:
    """Summarize how many calls of each tool have an outstanding effect. `count_by_tool` must not be empty."""
    total = sum(count_by_tool.values())
    calls, have = ("call", "has") if total == 1 else ("calls", "have")
    tools = sorted(count_by_tool, key=lambda tool: (-count_by_tool[tool], tool or ""))
    if len(tools) == 1:
        return f"{total:,} {calls} of {_format_tool(tools[0])} {have} an effect that may still stand"
    parts = [f"{count_by_tool[tool]:,} of {_format_tool(tool)}" for tool in tools[:_MAX_NAMES_SHOWN]]
    if other_count := sum(count_by_tool[tool] for tool in tools[_MAX_NAMES_SHOWN:]):
        parts.append(f"{other_count:,} of other tools")
    return f"{total:,} {calls} {have} an effect that may still stand: {', '.join(parts)}"


def suggest_commands(
    count_by_tool: Mapping[str | None, int], without_undo: Collection[str] = (), log_options: str = ""
) -> list[SuggestedCommand]:
    """Suggest a command for each of the tools with the most affected calls."""
    steps = []
    log_flags = f" {log_options}".rstrip()
    for tool in sorted(filter(None, count_by_tool), key=lambda tool: (-count_by_tool[tool], tool))[:_MAX_NAMES_SHOWN]:
        tool_flag = format_tool_option(tool)
        list_command = f"epochfence audit find --outcome needs-a-person {tool_flag}{log_flags}"
        if tool in without_undo:
            purpose = f"{_format_tool(tool)} has no undo. To list its calls, and close each with --no-effect or --keep"
            steps.append(SuggestedCommand(purpose, list_command))
        elif short_tool_name(tool) == TRANSACTION:  # whether it can be undone depends on its calls
            purpose = f"To list the calls of {_format_tool(tool)}, each with its commands"
            steps.append(SuggestedCommand(purpose, list_command))
        else:
            purpose = f"To resolve {_format_tool(tool)}, start with this dry run (--ids FILE selects calls)"
            steps.append(SuggestedCommand(purpose, f"epochfence resolve {tool_flag}{log_flags}"))
    return steps


def format_alert(
    count_by_tool: Mapping[str | None, int],
    manual_undos_by_tool: Mapping[str | None, int],
    without_undo: Collection[str] = (),
    log_options: str = "",
) -> str:
    """Combine the summary and advice in one line."""
    resolvable = {tool: count for tool, count in count_by_tool.items() if count > manual_undos_by_tool.get(tool, 0)}
    steps = suggest_commands(resolvable, without_undo, log_options)
    sentences = [format_outstanding_effects(count_by_tool), *(f"{step.when}: `{step.command}`" for step in steps)]
    if manual_undos_by_tool:
        sentences.append(format_manual_undo_advice(sum(manual_undos_by_tool.values())))
    return ". ".join(sentences)


def format_manual_undo_advice(count: int) -> str:
    """Protocol version 1 ("rules 1") discarded the arguments that another undo would need."""
    subject = "One of them was" if count == 1 else f"{count:,} of them were"
    return (
        f"{subject} decided under rules 1, so no command can compensate them again: find the idempotency key in the "
        "call's timeline, and undo the effect by hand if it still exists"
    )


def format_non_final_undo_warning(tool: str | None, call_count: int, sources: Sequence[str]) -> str:
    """Warn about successes after a compensation declared final. Possibly only the message was late, not the effect."""
    tool_name = _format_tool(tool)
    source_names = ", ".join(truncate(source, _MAX_NAME_CHARS) for source in sources[:_MAX_NAMES_SHOWN])
    more = f" and {len(sources) - _MAX_NAMES_SHOWN} more" if len(sources) > _MAX_NAMES_SHOWN else ""
    return (
        f"{pluralize(call_count, 'call')} of {tool_name} had a success after the OK of the "
        f"compensator {source_names or '(unknown)'}{more}, although orphans=REPORT says that this OK is final. If the "
        f"resource does not refuse late runs, open calls of {tool_name} with orphans=COMPENSATE"
    )


def _format_tool(tool: str | None) -> str:
    return "an unknown tool" if tool is None else truncate(tool, _MAX_NAME_CHARS)


def _format_optional(value: object) -> str:
    return "none" if value is None else str(value)
