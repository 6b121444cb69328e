"""Load a class of epochfence as an earlier release stored it: under a former name, or with fewer fields.

A log names the class of each argument, result and error as `module:Name`, and a pickle imports its classes by name.
So if you move or rename an exception, or a value that the public API returns, add its old name to `FORMER_NAMES`.
A pickle needs one more thing if the old module still exists: an alias there, because no import hook sees that lookup.

`pickle` also skips `__init__`, so a field that a dataclass has gained would be missing, and even `repr` would raise.
Give such a class `unpickle_with_defaults`. Add new fields at its end, because a frozen dataclass with slots is pickled
as a list of values.
"""

import sys
from collections.abc import Callable, Sequence
from dataclasses import MISSING, fields
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, TypeVar, cast

FORMER_NAMES = {
    "agents.history.missed_calls:Audience": ["agents.missed_calls"],
    "agents.history.missed_calls:ListedCall": ["agents.missed_calls"],
    "agents.history.missed_calls:Missed": ["agents.missed_calls"],
    "agents.history.missed_calls:MissedCall": ["agents.missed_calls"],
    "agents.history.missed_calls:PendingUpdate": ["agents.history.missed_calls:News", "agents.missed_calls:News"],
    "agents.history.model_messages:FenceAwayError": ["agents.model_messages"],
    "agents.history.model_messages:NotDone": ["agents.model_messages"],
    "agents.history.rules:MessageKind": ["agents.history_rules"],
    "agents.history.rules:ModelToolCall": ["agents.history.rules:AskedCall", "agents.history_rules:AskedCall"],
    "agents.identity.changed_tools:ToolChangedError": ["agents.same_call"],
    "agents.scope.call_sites:CallIdentity": ["agents.places", "agents.tools"],
    "agents.scope.call_sites:ErrorAnswer": ["agents.places", "agents.tools"],
    "agents.scope.call_sites:ModelCall": ["agents.places"],
    "agents.state_reader:BeforeFailedError": ["agents.attempt_runner"],
    "agents.tool_options:FencedTool": ["agents.declared", "agents.tools"],
    "agents.tool_options:Undo": ["agents.declared", "agents.tools"],
    "audit.archive:Decided": ["audit.iterators"],
    "audit.archive:Extent": ["audit.history"],
    "audit.archive:Said": ["audit.iterators"],
    "audit.console.pages:NotFoundError": ["console.pages"],
    "audit.outcome_counts:Group": ["audit.overview"],
    "audit.report:Buckets": ["audit.buckets"],
    "audit.report:CallProblem": ["audit.report:Noted"],
    "audit.report:Distribution": ["audit.distribution"],
    "audit.report:LateCall": ["audit.report:Late"],
    "audit.report:ReportedCallId": ["audit.report:CallName"],
    "audit.report:SlowCall": ["audit.report:Slow"],
    "audit.report:SuccessesAfterUndo": ["audit.report:NotFinal"],
    "audit.report:WaitingCall": ["audit.report:Standing"],
    "audit.time_ranges:TimeRange": ["audit.ranges", "audit.times"],
    "audit.verification.findings:ChainHead": ["audit.findings", "audit.verify_findings"],
    "audit.verification.findings:Finding": ["audit.findings", "audit.verify_findings"],
    "audit.verification.findings:FindingKind": ["audit.findings", "audit.verify_findings"],
    "audit.verification.findings:ParametersStated": ["audit.findings", "audit.verify_findings"],
    "audit.verification.findings:Proof": ["audit.findings", "audit.verify_findings"],
    "audit.verification.findings:VoidDecisions": ["audit.findings", "audit.verify_findings"],
    "audit.verification.undo_order:UndoCall": ["audit.undo_order", "audit.verify_undo_order"],
    "audit.what_if:Change": ["audit.changes"],
    "audit.what_if:ComparedFields": ["audit.what_if:Judgement"],
    "audit.what_if:DecisionDifference": ["audit.what_if:Differing"],
    "audit.what_if:FinalState": ["audit.what_if:End", "audit.what_if:LoggedEnd"],
    "audit.what_if:Move": ["audit.changes"],
    "audit.what_if:Position": ["audit.changes"],
    "calls.admission:OverloadedError": ["calls.earlier_call_wait"],
    "calls.attempts.undo_policy:OtherTryInDoubtError": ["calls.run_until_deadline", "calls.single_attempt"],
    "calls.conversation.exclusive_runs:SupersededError": ["calls.exclusive_runs"],
    "calls.conversation.logged_calls:ConversationUpdates": ["calls.conversations", "calls.conversations:Unseen"],
    "calls.conversation.logged_calls:LoggedCall": ["calls.conversations", "calls.conversations:Seen"],
    "calls.keys.equality:DigestKeyMissingError": ["calls.equality"],
    "calls.keys.identity:Identity": ["calls.identity"],
    "calls.keys.identity:Key": ["calls.identity"],
    "calls.keys.key_conflicts:KeyConflictError": ["calls.key_conflicts"],
    "calls.keys.key_conflicts:KeyTakenError": ["calls.key_conflicts"],
    "calls.ledgers.conversations:CallRequested": ["protocol.conventions.ledgers.conversations"],
    "calls.ledgers.conversations:OutcomeReported": ["protocol.conventions.ledgers.conversations"],
    "calls.ledgers.conversations:Repeat": ["protocol.conventions.ledgers.conversations"],
    "calls.ledgers.request_metadata:ModelCallRef": ["protocol.conventions.request_metadata"],
    "calls.ledgers.turns:TurnFingerprint": [
        "protocol.conventions.ledgers.turns",
        "protocol.conventions.ledgers.turns:TurnReceipt",
    ],
    "calls.ledgers.turns:TurnMark": ["protocol.conventions.ledgers", "protocol.conventions.ledgers.turns"],
    "calls.locks.resources:BusyError": ["calls.resources"],
    "calls.nested_calls:InnerCallsStandError": ["calls.inner_calls"],
    "calls.request:CallResult": ["calls.call:Ended", "calls.request:Ended"],
    "calls.request:OuterCallEndedError": ["calls.call"],
    "calls.request:Request": ["calls.call"],
    "calls.rollback.holding:TakenBackInPartError": ["calls.sharing"],
    "calls.rollback.reports:NotUndone": ["calls.taking_back", "calls.taking_back.reports"],
    "calls.rollback.reports:RollbackReport": [
        "calls.rollback.reports:TakenBack",
        "calls.taking_back.reports:TakenBack",
        "calls.taking_back:TakenBack",
    ],
    "calls.rollback.reports:Undone": ["calls.taking_back", "calls.taking_back.reports"],
    "calls.rollback.rollbacks:UnknownConversationError": ["calls.rollbacks", "calls.taking_back.rollbacks"],
    "calls.run_state:ExecutionContext": ["calls.run_state:RunningCall", "calls.runs:RunningCall"],
    "calls.run_state:ExecutionPhase": ["calls.runs:Phase"],
    "calls.runtime:Started": ["calls.core"],
    "clients.alert_receivers:NotTakenError": [
        "operations.receivers",
        "operations.watch_receivers",
        "operations.watch_webhooks",
    ],
    "clients.bodies:NoBodyError": ["clients.handlers"],
    "clients.connections.file:AnotherLogError": ["clients.file_connection"],
    "clients.connections.interface:Appended": ["clients.connection"],
    "clients.connections.interface:Batch": [
        "clients.connection",
        "clients.connections.interface",
        "clients.connections.log_reader",
    ],
    "clients.connections.interface:ConnectionClosedError": ["clients.connection"],
    "clients.function_runner:AbortedError": ["clients.handlers"],
    "clients.function_runner:NoEffect": ["clients.handlers"],
    "clients.function_runner:ToolRun": ["clients.handlers"],
    "clients.journal.interfaces:RecordedAnswer": ["clients.journal.interfaces:Answer"],
    "clients.ledgers:LedgerHead": ["clients.ledgers:Head"],
    "clients.round_trip:CallConflictError": ["clients.answering"],
    "clients.round_trip:CallRefusedError": ["clients.answering"],
    "clients.round_trip:NoSuchCallError": ["clients.answering"],
    "clients.round_trip:UnansweredError": ["clients.answering"],
    "clients.tool_errors.returned_errors:ToolReportedError": ["agents.framework_tools"],
    "conventions.arguments:StoredRequest": ["protocol.conventions.requests"],
    "conventions.endings:Closer": ["protocol.conventions.closings", "protocol.conventions.resolutions"],
    "conventions.endings:NoEffectKind": ["protocol.conventions.no_effect"],
    "conventions.endings:NoEffectReason": ["protocol.conventions.no_effect"],
    "conventions.endings:Resolution": ["protocol.conventions.resolutions"],
    "conventions.endings:UndoAvailability": ["protocol.conventions.finishing"],
    "conventions.endings:UndoFailure": ["protocol.conventions.failed_undos"],
    "conventions.relations:Order": ["protocol.conventions.relations", "stories.relations"],
    "demo.signals:Interrupted": ["demo.stage"],
    "engine.kafka.consumer_errors:PartitionFaultError": ["engine.kafka.faults"],
    "engine.startup_recovery:GapError": ["engine.recovery", "engine.recovery_at_start"],
    "errors:TableFaultError": ["engine.table_topic"],
    "errors:TooLargeError": ["clients.sending.input_topics", "log.interface"],
    "log.committed_decision:CommittedDecision": ["clients.reading.decisions", "log.decisions"],
    "log.file.processor_launcher:_KilledError": ["log.file.starting"],
    "log.interface:Bounds": ["engine.history"],
    "log.interface:CommittedRecord": ["clients.reading.time_merge"],
    "log.interface:LogRecord": ["engine.history"],
    "log.interface:Stopped": ["engine.kafka.history", "log.kafka.reader"],
    "log.interface:TopicLayout": ["engine.task:TopicFacts", "log.interface:TopicFacts"],
    "log.kafka.kafka_python_security:CannotAskError": [
        "log.kafka.open_transactions",
        "operations.doctor_open_transactions",
        "operations.open_transactions",
    ],
    "log.kafka.reader:FetchedBatch": ["clients.reading.committed_reading:Fetched"],
    "log.local_broker:RunningBroker": ["broker.local"],
    "mcp_proxy.fence.account_keys:PerhapsRepeatedError": ["mcp_proxy.account_keys"],
    "mcp_proxy.fence.fenced_call:ToolError": ["mcp_proxy.fenced_call"],
    "mcp_proxy.fence.undo_plan:NeedsPersonError": ["mcp_proxy.undo_plan"],
    "mcp_proxy.fence.undo_sessions:NoClientError": ["mcp_proxy.caretakers"],
    "mcp_proxy.fence.undo_tool_calls:NoReplyError": ["mcp_proxy.undo_tool_calls"],
    "mcp_proxy.json_paths:PathError": ["agents.mcp_proxy.paths", "mcp_proxy.paths"],
    "mcp_proxy.transport.servers:ServerNotStartedError": ["agents.mcp_proxy.servers", "mcp_proxy.servers"],
    "mcp_proxy.transport.session:ServerGoneError": ["agents.mcp_proxy.session", "mcp_proxy.session"],
    "mcp_proxy.transport.session:SignInNeededError": ["mcp_proxy.session"],
    "simulation.last_writer:NaiveState": ["simulation.naive"],
    "simulation.last_writer:NaiveWrite": ["simulation.naive"],
    "simulation.traces:NamedTrace": ["simulation.traces:Trace"],
    "stories.states:State": ["call_view.states"],
    "testing.probing.mcp.target:WrongUndoError": ["mcp_proxy.authoring.undo_trial", "mcp_proxy.trial"],
    "testing.probing.mcp.undo_trial:RefusedCallError": ["mcp_proxy.authoring.undo_trial", "mcp_proxy.trial"],
    "testing.probing.recorder:CheckFailedError": ["testing.probing.session"],
    "testing.probing.recorder:CheckSkippedError": ["testing.probing.session"],
    "testing.probing.recorder:ProbeStoppedError": ["testing.probing.session"],
    "testing.probing.report:ProbeCheck": ["stories.probe_report"],
    "testing.probing.report:ProbeFinding": ["stories.probe_report"],
    "testing.probing.report:ProbeReport": ["stories.probe_report"],
    "testing.probing.report:ProbeResults": ["stories.probe_report"],
    "testing.tool_checks:ToolCheck": ["agents.checking"],
    "testing.tool_checks:ToolFinding": ["agents.checking"],
    "text.input:TextError": ["text_input"],
    "wire.call_names:CallRef": ["protocol.conventions.ledgers", "protocol.conventions.ledgers.base"],
    "wire.event_ids:ResultSource": ["protocol.conventions.finishing", "protocol.conventions.finishing:FinishedBy"],
}
"""Each class -> where releases had it, below `epochfence`. An entry is only a module if the class had the same name."""


def _qualify(former: str, current: str) -> str:
    module, _, name = former.partition(":")
    return f"epochfence.{module}:{name or current.partition(':')[2]}"


CURRENT_NAME_BY_FORMER = {
    _qualify(former, current): f"epochfence.{current}" for current, names in FORMER_NAMES.items() for former in names
}


def get_current_name(stored_name: str) -> str:
    """Return today's `module:Name` for a stored one. Any other program's class keeps its name."""
    return CURRENT_NAME_BY_FORMER.get(stored_name, stored_name)


class _FormerModule(ModuleType):
    """A module that no longer exists. It has only the classes that pickles look for in it."""

    def __getattr__(self, name: str) -> object:
        current_name = CURRENT_NAME_BY_FORMER.get(f"{self.__name__}:{name}")
        if current_name is None:
            raise AttributeError(f"module {self.__name__!r} has no attribute {name!r}")
        module, _, class_name = current_name.partition(":")
        return getattr(import_module(module), class_name)


class _FormerModuleImporter:
    """Finds and loads a `_FormerModule`. Each is a package, because other former modules may be below it."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if any(former.startswith((f"{name}:", f"{name}.")) for former in CURRENT_NAME_BY_FORMER):
            return ModuleSpec(name, cast(Any, self), is_package=True)
        return None

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        return _FormerModule(spec.name)

    def exec_module(self, module: ModuleType) -> None:
        """A former module has no code."""


def install_pickle_support() -> None:
    """Let `pickle` import former modules. The importer comes last, so it is never asked for a module that exists."""
    sys.meta_path.append(_FormerModuleImporter())


Class = TypeVar("Class", bound=type)


def unpickle_with_defaults(*former_layouts: str) -> Callable[[Class], Class]:
    """Return a decorator, to stand above `@dataclass`, by which each field that a pickle lacks gets its default.

    A former layout names, in order, the fields of a release whose fields were not the first ones of today.
    """
    names_by_count = {len(names): names for names in map(str.split, former_layouts)}

    def set_state(self: Any, state: dict[str, Any] | list[Any] | tuple[dict[str, Any] | None, dict[str, Any]]) -> None:
        if isinstance(state, tuple):  # a class with slots that is not frozen
            subclass_attributes, slots = state
            state = (subclass_attributes or {}) | slots
        if isinstance(state, list):
            names = names_by_count.get(len(state)) or [field.name for field in fields(self)]
            state = dict(zip(names, state, strict=False))
        for name, value in (_list_defaults(self) | state).items():
            object.__setattr__(self, name, value)  # the class may be frozen

    def decorate(cls: Class) -> Class:
        # A method in the class's body would not do: on Python 3.11.2, `@dataclass` replaces it.
        cls.__setstate__ = set_state  # type: ignore[attr-defined]
        return cls

    return decorate


def _list_defaults(instance: Any) -> dict[str, Any]:
    defaults = {}
    for field in fields(instance):
        if field.default_factory is not MISSING:
            defaults[field.name] = field.default_factory()
        elif field.default is not MISSING:
            defaults[field.name] = field.default
    return defaults
