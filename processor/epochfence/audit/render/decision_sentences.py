"""User-facing text for audit output: escaping helpers, explanations of decisions, and advice for operators.

`explain_decision` picks a template by verdict and reason, giving for example "Rejected: epoch 1 is over, and epoch 2 is
live." The advice concerns *outstanding* effects: side effects of aborted calls that may still exist. `log_options` are
the CLI options that select the log, and are appended to suggested commands.
"""

from collections.abc import Collection, Mapping, Sequence
from html import escape

from epochfence.protocol.conventions.closings import Closer, closing_of, prepares_keeping
from epochfence.protocol.conventions.relations import TRANSACTION
from epochfence.protocol.decisions import Decision, Dispatch
from epochfence.protocol.vocabulary import EventType, Reason, Status, Verdict
from epochfence.stories import State, state_after
from epochfence.stories.commands import Advice, tool_option
from epochfence.stories.sentences import describe_orphan, function_name


def plain(text: str) -> str:
    """Escape control characters, bidirectional marks and line breaks."""
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode("ascii") for c in text)


def shortened(text: str, characters: int) -> str:
    """Escape unprintable characters, then truncate with an ellipsis."""
    shown = plain(text)
    if len(shown) <= characters:
        return shown
    return shown[: characters - 1] + "…"


def html(text: str) -> str:
    return escape(plain(text), quote=True)


def mermaid(text: str) -> str:
    """Replace anything that could be Mermaid syntax with a numeric entity."""
    return "".join(c if c.isalnum() or c in " _.,()-?" else f"#{ord(c)};" for c in plain(text))


_BROKEN_KEY = "it is the second OK for one key: an operator has answered too, or the undo ran twice."

SENTENCES: dict[tuple[Verdict, Reason], str] = {
    (Verdict.OPEN, Reason.NONE): "Opened: epoch {live} is live, and the tool may run.",
    (Verdict.FENCE, Reason.NONE): "Fenced: epoch {live} is live now. Answers for older epochs are rejected.",
    (
        Verdict.FENCE,
        Reason.FENCED_BEFORE_OPEN,
    ): "Cancelled: the timeout came before its call, so the call never opens.",
    (Verdict.FENCE, Reason.OUTCOME_UNKNOWN): (
        "Fenced: epoch {epoch} may have had an effect, so epoch {live} is live now."
    ),
    (Verdict.FENCE, Reason.COMPENSATION_FAILED): (
        "Fenced: the compensation of epoch {epoch} failed. Epoch {live} tries again."
    ),
    (
        Verdict.COMMIT,
        Reason.NONE,
    ): "Committed: the {by} of epoch {committed} decides the call. Its outcome is {outcome}.",
    (Verdict.COMMIT, Reason.DOUBLE_COMPENSATION): f"Committed by the {{by}} of epoch {{committed}}, but {_BROKEN_KEY}",
    (
        Verdict.SETTLE,
        Reason.NONE,
    ): "Settled: any late effect is undone in epoch {live}. The commit of epoch {committed} stays.",
    (
        Verdict.SETTLE,
        Reason.DOUBLE_COMPENSATION,
    ): f"Settled: any late effect is undone in epoch {{live}}, but {_BROKEN_KEY}",
    (Verdict.ESCALATE, Reason.EPOCHS_EXHAUSTED): "Escalated: no epoch is left, so a person must act.",
    (Verdict.REJECT, Reason.STALE_EPOCH): "Rejected: epoch {epoch} is over, and epoch {live} is live.",
    (Verdict.REJECT, Reason.FUTURE_EPOCH): ("Rejected: epoch {epoch} has not begun. Epoch {live} is live."),
    (Verdict.REJECT, Reason.MALFORMED): "Rejected: a field is missing or out of range.",
    (
        Verdict.REJECT,
        Reason.UNKNOWN_CALL,
    ): "Rejected: the call was never opened, or is forgotten.",
    (Verdict.REJECT, Reason.DUPLICATE): "Rejected: it repeats an earlier event.",
    (Verdict.REJECT, Reason.CONFLICT): "Rejected: it contradicts an earlier event of the call.",
    (
        Verdict.REJECT,
        Reason.ALREADY_COMMITTED,
    ): "Rejected: epoch {committed} has committed, so there is nothing to end.",
    (Verdict.REJECT, Reason.WRONG_SPEAKER): (
        "Rejected: the wrong program answers in epoch {live}. A result answers a CALL, and a compensation answers a "
        "COMPENSATE."
    ),
    (Verdict.REJECT, Reason.FENCED_BEFORE_OPEN): "Rejected: the call was cancelled before it could open.",
    (Verdict.REJECT, Reason.CLOSED): "Rejected: the call is cancelled, so there is nothing to end.",
    (Verdict.REJECT, Reason.WRONG_INCARNATION): (
        "Rejected: it belongs to another call with this call_id. The incarnation of this call is {incarnation}."
    ),
    (Verdict.REJECT, Reason.DOUBLE_COMPENSATION): f"Rejected: {_BROKEN_KEY}",
    (Verdict.REJECT, Reason.EXPIRED): "Rejected: the event is too old. Its call may have run already and be forgotten.",
    (
        Verdict.REJECT,
        Reason.MISROUTED,
    ): "Rejected: the record is in the wrong partition, or its key is not the call_id.",
    (Verdict.REJECT, Reason.UNDECODABLE): "Rejected: the record is not an event of this topic.",
    (Verdict.REJECT, Reason.OVERSIZED): "Rejected: its arguments or payload are larger than max_body_bytes.",
}
"""A template for each (verdict, reason) that the processor gives an event."""


_QUESTIONS = {
    Reason.WRONG_INCARNATION: "A client asked how the call stands. This changes nothing.",
    Reason.UNKNOWN_CALL: "A client asked how the call stands, and there is no such call.",
}
_KEPT = {
    Closer.PERSON: "Kept: a person has decided that the effect stays. Epoch {live} closes the call.",
    Closer.FENCE: "Kept: the fence has taken the late success as the answer. Epoch {live} closes the call.",
}


def sentence(decision: Decision) -> str:
    """Explain a decision in plain English. The result contains no client-supplied text."""
    template = SENTENCES.get(
        (decision.verdict, decision.reason), "{verdict} {reason}: a newer version of epochfence explains it."
    )
    if decision.is_question:
        template = _QUESTIONS[decision.reason]
    elif decision.reason is Reason.CONFLICT and decision.event is EventType.TOOL_CALL:
        template = "Rejected: a call with this call_id exists already. Its sender learns how that call stands."
    elif state_after(decision) is State.KEPT:
        template = _KEPT[closing_of(decision).by]
    elif decision.verdict is Verdict.FENCE and prepares_keeping(decision):
        return f"Fenced: epoch {decision.live_epoch} is live now, so that an operator can close the call. No undo runs."
    sentences = [
        template.format(
            live=decision.live_epoch,
            epoch=_none(decision.epoch),
            committed=_none(decision.committed_epoch),
            by="result" if decision.committed_by is None else str(decision.committed_by).lower(),
            outcome=_none(decision.committed_outcome),
            incarnation=_none(decision.incarnation),
            verdict=decision.verdict,
            reason=decision.reason,
        )
    ]
    if decision.orphaned_effect:
        sentences.append(f"It reports {describe_orphan(decision.outcome)}.")
    if decision.unsettled:
        sentences.append("The call is unsettled: any late effect must be undone.")
    if decision.status is Status.ESCALATED and decision.verdict is not Verdict.ESCALATE:
        sentences.append("A person must still act.")
    return " ".join(sentences)


def released(dispatch: Dispatch) -> str:
    """Describe a dispatch. The result contains unescaped client-supplied text, such as the tool name and key."""
    arguments = "no arguments" if dispatch.arguments is None else f"{len(dispatch.arguments)} B of arguments"
    runner = ""
    if dispatch.runner is not None:
        runner = f", to be run by {dispatch.runner}"
    return (
        f"{dispatch.action} {dispatch.tool} with token ({dispatch.incarnation}, {dispatch.epoch}), attempt "
        f"{dispatch.attempt}, key {dispatch.idempotency_key}, {arguments}{runner}"
    )


_NAMED = 5
_NAME_CHARACTERS = 40


def standing_effects(by_tool: Mapping[str | None, int]) -> str:
    """Summarize how many calls of each tool have an outstanding effect. `count_by_tool` must not be empty."""
    count = sum(by_tool.values())
    many = f"{count:,} call{' has' if count == 1 else 's have'} an effect that may still stand"
    tools = sorted(by_tool.items(), key=lambda pair: (-pair[1], pair[0] or ""))
    if len(tools) == 1:
        # Insert the tool before "has" or "have".
        return many.replace(" ha", f" of {_name(tools[0][0], 'an unknown tool')} ha", 1)
    named = [f"{number:,} of {_name(tool, 'an unknown tool')}" for tool, number in tools[:_NAMED]]
    others = sum(number for _, number in tools[_NAMED:])
    return f"{many}: {', '.join(named)}{f', {others:,} of other tools' if others else ''}"


def advice(
    by_tool: Mapping[str | None, int], without_undo: Collection[str] = (), log_options: str = ""
) -> list[Advice]:
    """Suggest a command for each of the tools with the most affected calls."""
    steps = []
    for tool in sorted(filter(None, by_tool), key=lambda tool: (-by_tool[tool], tool))[:_NAMED]:
        chosen = tool_option(tool)
        log = f" {log_options}".rstrip()
        lists = f"epochfence audit find --outcome needs-a-person {chosen}{log}"
        if tool in without_undo:
            when = f"{_name(tool, '')} has no undo. To list its calls, and close each with --done or --keep"
            steps.append(Advice(when, lists))
        elif function_name(tool) == TRANSACTION:  # whether it can be undone depends on its calls
            steps.append(Advice(f"To list the calls of {_name(tool, '')}, each with its commands", lists))
        else:
            when = f"To resolve {_name(tool, '')}, start with this dry run (--ids FILE selects calls)"
            steps.append(Advice(when, f"epochfence resolve {chosen}{log}"))
    return steps


def alarm(
    by_tool: Mapping[str | None, int],
    flagged: Mapping[str | None, int],
    without_undo: Collection[str] = (),
    log_options: str = "",
) -> str:
    """Combine the summary and advice in one line. `flagged` counts, per tool, the calls that need a manual undo."""
    others = {tool: count for tool, count in by_tool.items() if count > flagged.get(tool, 0)}
    steps = advice(others, without_undo, log_options)
    words = [standing_effects(by_tool), *(f"{step.when}: `{step.command}`" for step in steps)]
    return ". ".join([*words, only_flagged(sum(flagged.values()))] if flagged else words)


def only_flagged(count: int) -> str:
    those = "One of them was" if count == 1 else f"{count:,} of them were"
    return (
        f"{those} decided under rules 1, so no command can compensate them again: find the idempotency key in the "
        "call's timeline, and undo the effect by hand if it still exists"
    )


def was_not_final(tool: str | None, calls: int, sources: Sequence[str]) -> str:
    """Warn about successes after a compensation declared final. Possibly only the message was late, not the effect."""
    of_tool = _name(tool, "an unknown tool")
    named = ", ".join(shortened(source, _NAME_CHARACTERS) for source in sources[:_NAMED])
    more = ""
    if len(sources) > _NAMED:
        more = f" and {len(sources) - _NAMED} more"
    return (
        f"{calls:,} call{'' if calls == 1 else 's'} of {of_tool} had a success after the OK of the compensator "
        f"{named or '(unknown)'}{more}, although orphans=REPORT says that this OK is final. If the resource does not "
        f"refuse late runs, open calls of {of_tool} with orphans=COMPENSATE"
    )


def _name(said: str | None, unknown: str) -> str:
    if said is None:
        return unknown
    return shortened(said, _NAME_CHARACTERS)


def _none(value: object) -> str:
    if value is None:
        return "none"
    return str(value)
