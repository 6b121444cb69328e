"""Finds the stored calls that new code could not undo, before its deploy. It only reads, and runs no tool."""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, NamedTuple

from epochfence.agents.declared import FencedTool
from epochfence.agents.fence import declared_tools
from epochfence.agents.stored_arguments import StoredArguments
from epochfence.agents.undo_arguments import Misfit, Reach, recover
from epochfence.audit import Archive, TimeRange, open_cluster, read_decisions
from epochfence.calls.call_log import read
from epochfence.calls.tools import PersonNeeded
from epochfence.clients.ledgers import name_in_log
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.closings import keeps_effect
from epochfence.protocol.conventions.ledgers import CallRef
from epochfence.protocol.conventions.relations import block_of, is_undo, undo_id
from epochfence.protocol.decisions import Decision
from epochfence.protocol.ledgers import PREFIX, ledger_answer
from epochfence.protocol.vocabulary import EventType, Outcome, Verdict
from epochfence.text.printable import printable

_STOPS_AN_UNDO = (Reach.STOPS, Reach.STOPS_IF_READ)


class ToolFinding(NamedTuple):
    """One way in which a tool does not fit its stored calls. `tool` is their name in the log."""

    tool: str
    why: str
    consequence: str
    call_ids: list[str]

    def __str__(self) -> str:
        calls = "1 call" if len(self.call_ids) == 1 else f"{len(self.call_ids):,} calls"
        return printable(f"{self.tool}: {self.why}, so {self.consequence} ({calls}, such as {self.call_ids[0]})")


@dataclass
class ToolCheck:
    """The result of `check_tools`. `calls` is the number of the agent's calls whose effect stands or may stand.

    `problems` stop an undo that uses the stored values. `cautions` depend on what the undo does with a new parameter,
    or on whether a default has changed since an older version of epochfence made the call.
    """

    calls: int = 0
    problems: list[ToolFinding] = field(default_factory=list)
    cautions: list[ToolFinding] = field(default_factory=list)

    def __str__(self) -> str:
        lines = [f"{self.calls:,} stored calls may still be undone."]
        lines += [f"problem: {finding}" for finding in self.problems]
        lines += [f"caution: {finding}" for finding in self.cautions]
        return "\n".join(lines)


@dataclass(slots=True)
class _Call:
    ref: CallRef
    tool: str
    misfits: list[Misfit]
    has_effect: bool = True


def check_tools(
    tools: Iterable[Callable[..., Any]],
    log: Archive | None = None,
    *,
    name: str | None = None,
    since: datetime | None = None,
) -> ToolCheck:
    """Compare today's tools with the stored calls whose effect stands or may stand.

    `tools` and `name` are those of `Fence.open`. `log` comes from `epochfence.audit.open_export` or `open_cluster`. By
    default it is the log that the settings name. `since` leaves out the calls that were opened earlier. Raises the
    errors of `epochfence.audit.read_decisions`.

    Example:

        from epochfence.agents import Fence, fenced
        from epochfence.agents.checking import check_tools

        @fenced(undo=print, name="grant")
        def released(user: str, level: str) -> None: ...

        @fenced(undo=print)
        def grant(user: str, role: str) -> None: ...

        with Fence.start([released]) as fence, fence.step("chat", step=1, tool_call_id="a"):
            released("kim", "admin")
        assert "'level'" in check_tools([grant]).problems[0].why
    """
    agent = "" if name is None else f"{name}/"
    by_name = {agent + known: tool for tool in declared_tools(tools)[0].values() for known in (tool.name, *tool.was)}
    archive = open_cluster() if log is None else log
    within = TimeRange(None if since is None else int(since.timestamp() * 1000))
    calls = _standing_calls(_decisions(archive, within), by_name, name or "agent")
    _check_old_states(calls, by_name, _decisions(archive, within))
    call_ids: dict[tuple[str, Misfit], list[str]] = defaultdict(list)
    for call in calls:
        for misfit in call.misfits:
            call_ids[call.tool, misfit].append(call.ref.call_id)
    check = ToolCheck(len(calls))
    for (tool, misfit), some in call_ids.items():
        findings = check.problems if misfit.reach in _STOPS_AN_UNDO else check.cautions
        findings.append(ToolFinding(tool, misfit.why, misfit.reach.value, some))
    return check


def _decisions(archive: Archive, within: TimeRange) -> Iterator[Decision]:
    for partition in archive.partitions:
        for decided in read_decisions(archive, partition, within):
            yield decided.decision


def _standing_calls(decisions: Iterable[Decision], tools: Mapping[str, FencedTool], runner: str) -> list[_Call]:
    calls: dict[str, _Call] = {}
    done_undos: set[str] = set()
    for decision in decisions:
        call_id, dispatch = decision.call_id, decision.dispatch
        if is_undo(call_id):
            if _ends_the_effect(decision):
                done_undos.add(call_id)
        elif decision.verdict is Verdict.OPEN and dispatch is not None:
            if dispatch.runner == runner and block_of(call_id, dispatch.tool) is None:
                misfits = _misfits(tools.get(dispatch.tool), dispatch.arguments)
                calls[call_id] = _Call(CallRef(call_id, dispatch.incarnation), dispatch.tool, misfits)
        elif call_id in calls and (decision.unsettled or _ends_the_effect(decision)):
            calls[call_id].has_effect = decision.unsettled
    return [call for call_id, call in calls.items() if call.has_effect and undo_id(call_id) not in done_undos]


def _ends_the_effect(decision: Decision) -> bool:
    if decision.verdict not in (Verdict.COMMIT, Verdict.SETTLE):
        return False
    if decision.event is EventType.COMPENSATION:
        return not keeps_effect(decision)
    return decision.outcome is Outcome.FAILURE


def _misfits(tool: FencedTool | None, arguments: bytes | None) -> list[Misfit]:
    if tool is None:
        return [Misfit(Reach.STOPS, "no tool has this name, or has it in was=")]
    if tool.undo is None and tool.lookup is None:
        return []
    return list(recover(tool.parameters, StoredArguments.of(arguments))[1].values())


def _check_old_states(calls: list[_Call], tools: Mapping[str, FencedTool], decisions: Iterable[Decision]) -> None:
    """Add the misfits of the values of `before`. They stand in ledgers, so this reads the decisions a second time."""
    with_old_state = [call for call in calls if call.tool in tools and tools[call.tool].before is not None]
    by_ledger = {PREFIX + name_in_log(ledgers.start(call.ref).name): call for call in with_old_state}
    if not by_ledger:
        return
    for decision in decisions:
        call = by_ledger.get(decision.call_id)
        answer = None if call is None else ledger_answer(decision)
        if call is None or answer is None or answer.body is None:
            continue
        try:
            tools[call.tool].old_state(ledgers.Start.from_fields(read(answer.body)).before)
        except PersonNeeded as refusal:
            call.misfits.append(Misfit(Reach.STOPS, refusal.reason))
