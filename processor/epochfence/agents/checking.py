"""Pre-deploy check: find logged calls that the new code could not undo, or would run again.

A call can be undone long after it was made, by whichever code is deployed then. Renaming a tool or parameter, or
changing a type or `key`, can break that. This module compares the logged arguments with the current tool definitions,
without running any tool.
"""

import warnings
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from os import PathLike
from typing import Any, NamedTuple

from epochfence.agents.fence import declared_tools
from epochfence.agents.identity.call_identity import ids_of_key
from epochfence.agents.tool_options import FencedTool
from epochfence.agents.values.arguments import Given
from epochfence.agents.values.stored_arguments import ASKED, StoredArguments
from epochfence.agents.values.undo_arguments import Misfit, MisfitConsequence, recover
from epochfence.audit import Archive, TimeRange, open_cluster, read_decisions
from epochfence.call_view import CallView, State
from epochfence.calls.call_log import parse_json_object
from epochfence.calls.tools import PersonNeeded
from epochfence.clients.call_ids import for_business_key
from epochfence.clients.ledgers import name_in_log
from epochfence.errors import UsageError
from epochfence.log.file.paths import is_file
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import CallRef
from epochfence.protocol.conventions.relations import block_of, is_undo, undo_id
from epochfence.protocol.decisions import Decision, Dispatch
from epochfence.protocol.ledgers import PREFIX, ledger_answer
from epochfence.protocol.vocabulary import Verdict
from epochfence.settings import Settings, load_settings
from epochfence.text.printable import printable

_STOPS_AN_UNDO = (MisfitConsequence.STOPS, MisfitConsequence.STOPS_IF_READ)
_NO_CALLS = "The log has no call of this agent, so nothing was checked. Is it the log that the agent uses?"


class ToolFinding(NamedTuple):
    """One incompatibility between a tool and its logged calls. `tool` is the tool name stored in the log."""

    tool: str
    why: str
    consequence: str
    call_ids: list[str]

    def __str__(self) -> str:
        calls = "1 call" if len(self.call_ids) == 1 else f"{len(self.call_ids):,} calls"
        return printable(f"{self.tool}: {self.why}, so {self.consequence} ({calls}, such as {self.call_ids[0]})")


@dataclass
class ToolCheck:
    """The result of `check_tools`.

    - `calls`: how many of the agent's calls are, or may be, still in effect.
    - `problems`: findings that block an undo that uses the stored values.
    - `cautions`: findings that matter only if the undo reads a new parameter, if a default has changed since an older
      epochfence release logged the call, or if a call whose key has changed is retried.
    - `log_is_empty`: the log contains no calls by this agent, so it may be the wrong log.
    """

    calls: int = 0
    problems: list[ToolFinding] = field(default_factory=list)
    cautions: list[ToolFinding] = field(default_factory=list)
    log_is_empty: bool = False

    def __str__(self) -> str:
        if self.log_is_empty:
            return _NO_CALLS
        calls = "1 stored call" if self.calls == 1 else f"{self.calls:,} stored calls"
        lines = [f"{calls} may still be undone."]
        lines += [f"problem: {finding}" for finding in self.problems]
        lines += [f"caution: {finding}" for finding in self.cautions]
        return "\n".join(lines)


@dataclass(slots=True)
class _StoredCall:
    ref: CallRef
    tool: str
    runner: str | None
    misfits: list[Misfit]
    view: CallView

    @property
    def has_effect(self) -> bool:
        return self.view.state not in (State.FAILED, State.UNDONE)


def check_tools(
    tools: Iterable[object],
    log: Archive | None = None,
    *,
    connection: Settings | str | None = None,
    name: str | None = None,
    since: datetime | None = None,
) -> ToolCheck:
    """Compare the current tools with the logged calls that are, or may be, still in effect.

    `tools`, `name` and `connection` (an address or settings) are as in `Fence.open`. To check an export, pass the
    result of `epochfence.audit.open_export` as `log` instead of `connection`. Calls opened before `since` are skipped.
    The only tool callback that runs is `key`.

    Raises UsageError if the log has these tools only under a different `name`. Errors from
    `epochfence.audit.read_decisions` propagate.

    Example:

        from epochfence.agents import Fence, fenced, this_call
        from epochfence.agents.checking import check_tools

        grants = {}

        @fenced(undo=lambda undo: grants.pop(undo.uuid, None), name="grant")
        def released(user: str, level: str) -> None:
            grants[this_call().uuid] = user, level

        @fenced(undo=lambda undo: grants.pop(undo.uuid, None))
        def grant(user: str, role: str) -> None:
            grants[this_call().uuid] = user, role

        with Fence.start([released]) as fence, fence.step("chat", step=1, tool_call_id="a"):
            released("kim", "admin")
        assert "'level'" in check_tools([grant]).problems[0].why
    """
    agent = "" if name is None else f"{name}/"
    by_name = {agent + known: tool for tool in declared_tools(tools)[0].values() for known in (tool.name, *tool.was)}
    archive = _opened(log, connection)
    within = TimeRange(None if since is None else int(since.timestamp() * 1000))
    of_all_agents = _read_calls(_decisions(archive, within), by_name)
    of_agent = [call for call in of_all_agents if call.runner == (name or "agent")]
    if not of_agent:
        _refuse_another_name(of_all_agents, {known.removeprefix(agent) for known in by_name})
        warnings.warn(_NO_CALLS, stacklevel=2)
        return ToolCheck(log_is_empty=True)
    calls = [call for call in of_agent if call.has_effect]
    _check_old_states(calls, by_name, _decisions(archive, within))
    return _summary(calls)


def _opened(log: Archive | None, connection: Settings | str | None) -> Archive:
    if isinstance(log, str | PathLike):
        raise UsageError("log is an address or a path: write connection=ADDRESS, or open_export(FOLDER)")
    if log is not None and connection is not None:
        raise UsageError("check_tools reads one log: give log or connection, and not both")
    if log is not None:
        return log
    if not isinstance(connection, str):
        return open_cluster(connection)
    if is_file(connection):
        return open_cluster(load_settings(log=connection))
    return open_cluster(load_settings(bootstrap_servers=connection))


def _refuse_another_name(calls: list[_StoredCall], tool_names: set[str]) -> None:
    for call in calls:
        agent, _, tool = call.tool.rpartition("/")
        if tool in tool_names:
            raise UsageError(
                f"the log has no call of this agent, but it has calls of {printable(call.tool)}: give check_tools the "
                f"name of that fence, name={agent or None!r}"
            )


def _summary(calls: list[_StoredCall]) -> ToolCheck:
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


def _read_calls(decisions: Iterable[Decision], tools: Mapping[str, FencedTool]) -> list[_StoredCall]:
    """Collect the tool calls of all agents, skipping calls that represent transactions or rollbacks."""
    calls: dict[str, _StoredCall] = {}
    undos: dict[str, CallView] = {}
    for decision in decisions:
        call_id = decision.call_id
        dispatch = decision.dispatch
        if is_undo(call_id):
            undos.setdefault(call_id, CallView(call_id)).take(decision)
            continue
        if decision.verdict is Verdict.OPEN and dispatch is not None and block_of(call_id, dispatch.tool) is None:
            ref = CallRef(call_id, dispatch.incarnation)
            misfits = _misfits(tools.get(dispatch.tool), call_id, dispatch)
            calls[call_id] = _StoredCall(ref, dispatch.tool, dispatch.runner, misfits, CallView(call_id))
        if call_id in calls:
            calls[call_id].view.take(decision)
    for call_id, call in calls.items():
        undo = undos.get(undo_id(call_id))
        if undo is not None and undo.has_state:
            call.view = call.view.with_undo(undo)
    return list(calls.values())


def _misfits(tool: FencedTool | None, call_id: str, dispatch: Dispatch) -> list[Misfit]:
    if tool is None:
        return [Misfit(MisfitConsequence.STOPS, "no tool has this name, or has it in was=")]
    stored = StoredArguments.of(dispatch.arguments)
    values, of_values = recover(tool.parameters, stored)
    misfits: list[Misfit] = []
    if tool.undo is not None or tool.lookup is not None:
        misfits += of_values.values()
    are_values_known = not stored.digests.keys() - {ASKED} and all(
        misfit.reach not in _STOPS_AN_UNDO for misfit in of_values.values()
    )
    if are_values_known and _has_another_key(tool, values, call_id, dispatch.tool):
        misfits.append(
            Misfit(MisfitConsequence.RUNS_AGAIN, "key= is new, has been removed, or gives another key for these values")
        )
    return misfits


def _has_another_key(tool: FencedTool, values: dict[str, Any], call_id: str, stored_name: str) -> bool:
    """Return whether the current `key` would map these arguments to a different call_id.

    Returns False if the call_id does not reveal its key, as with a later run of a key or a very long id.
    """
    # Build an id from a dummy key and strip the key, leaving the prefix shared by this tool's keyed calls.
    had_key = call_id.startswith(for_business_key(stored_name, "x").removesuffix("x"))
    if tool.key is None:
        return had_key
    if not had_key:
        return call_id.startswith("step/")
    try:
        return call_id not in ids_of_key(Given(tool, values, stored_name), tool.key, [], None)
    except UsageError:  # the key needs a value that the log does not have
        return False


def _check_old_states(calls: list[_StoredCall], tools: Mapping[str, FencedTool], decisions: Iterable[Decision]) -> None:
    """Add a mismatch to each call whose stored `before` value can no longer be deserialized.

    Those values are stored in per-call ledgers (append-only lists in the log), so this needs a second pass.
    """
    with_old_state = [call for call in calls if call.tool in tools and tools[call.tool].before is not None]
    by_ledger = {PREFIX + name_in_log(ledgers.start(call.ref).name): call for call in with_old_state}
    if not by_ledger:
        return
    for decision in decisions:
        call = by_ledger.get(decision.call_id)
        answer = None
        if call is not None:
            answer = ledger_answer(decision)
        if call is None or answer is None or answer.body is None:
            continue
        try:
            tools[call.tool].old_state(ledgers.StartEntry.from_fields(parse_json_object(answer.body)).before)
        except PersonNeeded as refusal:
            call.misfits.append(Misfit(MisfitConsequence.STOPS, refusal.reason))
