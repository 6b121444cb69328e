"""Pre-deploy check: find logged calls that the new code could not undo, or would run again.

A call can be undone long after it was made, by whichever code is deployed then. Renaming a tool or parameter, or
changing a type, can break that. And if `key`, which derives a deduplication id from the arguments, has changed, a retry
runs again. This module compares the logged arguments with the current tool definitions, without running any tool.
"""

import re
import warnings
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from os import PathLike
from typing import Any, NamedTuple

from epochfence.agents.identity.call_identity import TENANT_KIND, list_key_call_ids
from epochfence.agents.tool_collection import collect_tools
from epochfence.agents.tool_options import FencedTool
from epochfence.agents.values.arguments import CallArguments
from epochfence.agents.values.stored_arguments import StoredArguments
from epochfence.agents.values.undo_arguments import ArgumentMismatch, MismatchConsequence, recover_arguments
from epochfence.audit import LogSource, TimeRange, open_cluster, read_decisions
from epochfence.audit.decrypting import get_key_reader
from epochfence.calls import ledgers
from epochfence.calls.call_log import parse_json_object
from epochfence.calls.tenancy.declaration import FormerTenant
from epochfence.calls.tools import PersonNeeded
from epochfence.clients.call_ids import for_business_key
from epochfence.clients.encryption.key_reader import KeyReader
from epochfence.clients.encryption.records import GetKey, decrypt_decision, decrypt_fields
from epochfence.clients.ledgers import to_stored_name
from epochfence.conventions.arguments import parse_tenant
from epochfence.conventions.encrypted import ENCRYPTED, ERASED, describe_unreadable
from epochfence.errors import UsageError
from epochfence.log.file.paths import is_file_address
from epochfence.protocol.decisions import Decision, Dispatch
from epochfence.protocol.ledgers import LEDGER_PREFIX, parse_ledger_response
from epochfence.protocol.vocabulary import Verdict
from epochfence.settings import Settings, load_settings
from epochfence.stories.call_view import CallView
from epochfence.stories.states import State
from epochfence.text.formatting import pluralize, printable
from epochfence.wire.call_names import CallRef, get_group_kind, is_undo, to_undo_id

_HIDDEN_NAME = re.compile(r"/~[0-9a-f]{32}$")
_BLOCKS_UNDO = (MismatchConsequence.ESCALATES, MismatchConsequence.ESCALATES_IF_READ)
_NO_CALLS_MESSAGE = "The log has no call of this agent, so nothing was checked. Pass the agent's log as connection=."


class ToolFinding(NamedTuple):
    """One incompatibility between a tool and its logged calls. `tool` is the tool name stored in the log."""

    tool: str
    why: str
    consequence: str
    call_ids: list[str]

    def __str__(self) -> str:
        calls = pluralize(len(self.call_ids), "call")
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
            return _NO_CALLS_MESSAGE
        lines = [f"{pluralize(self.calls, 'stored call')} may still be undone."]
        lines += [f"problem: {finding}" for finding in self.problems]
        lines += [f"caution: {finding}" for finding in self.cautions]
        return "\n".join(lines)


@dataclass(slots=True)
class _StoredCall:
    ref: CallRef
    tool: str
    runner: str | None
    mismatches: list[ArgumentMismatch]
    view: CallView  # the call's state, updated by `take(decision)`

    @property
    def may_have_effect(self) -> bool:
        return self.view.state not in (State.FAILED, State.UNDONE)


def check_tools(
    tools: Iterable[object],
    log: LogSource | None = None,
    *,
    connection: Settings | str | None = None,
    name: str | None = None,
    since: datetime | None = None,
    former_tenant: FormerTenant = None,
) -> ToolCheck:
    """Compare the current tools with the logged calls that are, or may be, still in effect.

    `tools`, `name`, `former_tenant` and `connection` (an address or settings) are as in `Fence.open`. To check an
    export, pass the result of `epochfence.audit.open_export` as `log` instead of `connection`. Calls opened before
    `since` are skipped. The only callback that runs is a tool's `key`.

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
    agent_prefix = "" if name is None else f"{name}/"
    current_tools, _ = collect_tools(tools)
    # `was` lists a tool's former names.
    tools_by_name = {agent_prefix + alias: tool for tool in current_tools.values() for alias in (tool.name, *tool.was)}
    source_log = _open_log(log, connection)
    get_key = get_key_reader(source_log)
    time_range = TimeRange(None if since is None else int(since.timestamp() * 1000))
    all_calls = _read_calls(_iter_decisions(source_log, time_range), tools_by_name, former_tenant, get_key)
    agent_calls = [call for call in all_calls if call.runner == (name or "agent")]  # the default of an unnamed fence
    if not agent_calls:
        _reject_wrong_agent_name(all_calls, {tool_name.removeprefix(agent_prefix) for tool_name in tools_by_name})
        warnings.warn(_NO_CALLS_MESSAGE, stacklevel=2)
        return ToolCheck(log_is_empty=True)
    calls = [call for call in agent_calls if call.may_have_effect]
    _check_before_values(calls, tools_by_name, _iter_decisions(source_log, time_range), get_key)
    return _build_report(calls)


def _open_log(log: LogSource | None, connection: Settings | str | None) -> LogSource:
    if isinstance(log, str | PathLike):
        raise UsageError(
            "log= does not take an address or a path: write connection=ADDRESS, or log=open_export(DIRECTORY)"
        )
    if log is not None and connection is not None:
        raise UsageError("check_tools reads one log: pass log= or connection=, not both")
    if log is not None:
        return log
    if not isinstance(connection, str):
        return open_cluster(connection)
    if is_file_address(connection):
        return open_cluster(load_settings(log=connection))
    return open_cluster(load_settings(bootstrap_servers=connection))


def _reject_wrong_agent_name(calls: list[_StoredCall], tool_names: set[str]) -> None:
    for call in calls:
        agent, _, tool = call.tool.rpartition("/")
        if tool in tool_names:
            raise UsageError(
                f"the log has no call of this agent, but it has calls of {printable(call.tool)}: give check_tools the "
                f"name of that fence, name={agent or None!r}"
            )


def _build_report(calls: list[_StoredCall]) -> ToolCheck:
    call_ids: dict[tuple[str, ArgumentMismatch], list[str]] = defaultdict(list)
    for call in calls:
        for mismatch in call.mismatches:
            call_ids[call.tool, mismatch].append(call.ref.call_id)
    report = ToolCheck(len(calls))
    for (tool, mismatch), affected_ids in call_ids.items():
        findings = report.problems if mismatch.consequence in _BLOCKS_UNDO else report.cautions
        findings.append(ToolFinding(tool, mismatch.reason, mismatch.consequence.value, affected_ids))
    return report


def _iter_decisions(source_log: LogSource, time_range: TimeRange) -> Iterator[Decision]:
    for partition in source_log.partitions:
        for logged in read_decisions(source_log, partition, time_range):
            yield decrypt_decision(logged.decision, get_key_reader(source_log))


def _read_calls(
    decisions: Iterable[Decision], tools: Mapping[str, FencedTool], former_tenant: FormerTenant, get_key: GetKey
) -> list[_StoredCall]:
    """Collect the tool calls of all agents, skipping calls that represent transactions or rollbacks."""
    calls: dict[str, _StoredCall] = {}
    undos: dict[str, CallView] = {}
    for decision in decisions:
        call_id = decision.call_id
        dispatch = decision.dispatch
        if is_undo(call_id):
            undos.setdefault(call_id, CallView(call_id)).take(decision)
            continue
        if decision.verdict is Verdict.OPEN and dispatch is not None and get_group_kind(call_id, dispatch.tool) is None:
            if describe_unreadable(dispatch.arguments) == ERASED:  # no undo or repeat can follow
                calls.pop(call_id, None)
                continue
            ref = CallRef(call_id, dispatch.incarnation)
            mismatches = _find_mismatches(tools.get(dispatch.tool), call_id, dispatch, former_tenant, get_key)
            calls[call_id] = _StoredCall(ref, dispatch.tool, dispatch.runner, mismatches, CallView(call_id))
        if call_id in calls:
            calls[call_id].view.take(decision)
    for call_id, call in calls.items():
        undo = undos.get(to_undo_id(call_id))
        if undo is not None and undo.has_state:
            call.view = call.view.with_undo(undo)
    return list(calls.values())


def _find_mismatches(
    tool: FencedTool | None, call_id: str, dispatch: Dispatch, former_tenant: FormerTenant, get_key: GetKey
) -> list[ArgumentMismatch]:
    if tool is None:
        return [ArgumentMismatch(MismatchConsequence.ESCALATES, "no tool has this name, or has it in was=")]
    if describe_unreadable(dispatch.arguments) == ENCRYPTED:
        return [ArgumentMismatch(MismatchConsequence.ESCALATES, "it is encrypted, and no keyring here has its key")]
    stored = StoredArguments.parse(dispatch.arguments)
    values, mismatch_by_parameter = recover_arguments(tool.parameters, stored)
    mismatches: list[ArgumentMismatch] = []
    if tool.undo is not None or tool.lookup is not None:  # the callbacks that read the stored arguments
        mismatches += mismatch_by_parameter.values()
    has_unreadable = any(mismatch.consequence in _BLOCKS_UNDO for mismatch in mismatch_by_parameter.values())
    tenant = parse_tenant(dispatch.arguments)
    if tool.key is not None and tenant is not None and _has_shared_changed(tool, call_id, tenant, former_tenant):
        mismatches.append(ArgumentMismatch(MismatchConsequence.RUNS_AGAIN, "shared= has changed, and so has the key"))
    elif stored.has_all_values and not has_unreadable and _has_key_changed(tool, values, call_id, dispatch, get_key):
        reason = "key= is new, has been removed, or gives another key for these values"
        mismatches.append(ArgumentMismatch(MismatchConsequence.RUNS_AGAIN, reason))
    return mismatches


def _get_key_prefix(*parts: str) -> str:
    """Build an id from a dummy key and strip the key, leaving the prefix that such keyed calls have in common."""
    return for_business_key(*parts, "x").removesuffix("x")


def _has_shared_changed(tool: FencedTool, call_id: str, tenant: str, former_tenant: FormerTenant) -> bool:
    """A tenant's own key has an id without its name only if it goes back to a call from before there were tenants."""
    if call_id.startswith(_get_key_prefix(TENANT_KIND)):
        return bool(tool.shared)
    may_be_former = callable(former_tenant) or tenant == former_tenant
    is_first_run = call_id.startswith("key/") and not call_id.startswith(_get_key_prefix("again"))
    return is_first_run and not tool.shared and not may_be_former


def _has_key_changed(
    tool: FencedTool, values: dict[str, Any], call_id: str, dispatch: Dispatch, get_key: GetKey
) -> bool:
    """Return whether the current `key` would map these arguments to a different call_id.

    Returns False if the call_id does not reveal its key, as with a later run of a key or a very long id.
    """
    stored_name = dispatch.tool
    namespace = (parse_tenant(dispatch.arguments) or "") if call_id.startswith(_get_key_prefix(TENANT_KIND)) else ""
    had_key = bool(namespace) or call_id.startswith(_get_key_prefix(stored_name))
    if tool.key is None:
        return had_key
    if not had_key:
        return call_id.startswith("step/")  # the id of a call that certainly had no key
    try:
        arguments = CallArguments(tool, values, stored_name)
        if _HIDDEN_NAME.search(call_id):
            key = get_key.find(namespace) if isinstance(get_key, KeyReader) else None
            if key is None or key.secret is None:
                return False
            arguments.hide_name = lambda name, _: key.hide_name(name)
        return call_id not in list_key_call_ids(
            arguments, tool.key, former_names=[], model_call=None, namespace=namespace
        )
    except UsageError:  # the key needs a value that the log does not have
        return False


def _check_before_values(
    calls: list[_StoredCall], tools: Mapping[str, FencedTool], decisions: Iterable[Decision], get_key: GetKey
) -> None:
    """Add a mismatch to each call whose stored `before` value (the overwritten state) can no longer be deserialized.

    Those values are stored in per-call ledgers (append-only lists in the log), so this needs a second pass.
    """
    candidates = [call for call in calls if call.tool in tools and tools[call.tool].before is not None]
    call_by_ledger = {LEDGER_PREFIX + to_stored_name(ledgers.tool_start(call.ref).name): call for call in candidates}
    if not call_by_ledger:
        return
    for decision in decisions:
        call = call_by_ledger.get(decision.call_id)
        response = None if call is None else parse_ledger_response(decision)
        if call is None or response is None or response.body is None:
            continue
        ledger_name = ledgers.tool_start(call.ref).name
        fields = decrypt_fields(["before"], ledger_name, parse_json_object(response.body), get_key)
        if fields.get("before") == ENCRYPTED:  # reported with its arguments
            continue
        try:
            tools[call.tool].old_state(ledgers.StartEntry.from_fields(fields).before)
        except PersonNeeded as error:
            call.mismatches.append(ArgumentMismatch(MismatchConsequence.ESCALATES, error.reason))
