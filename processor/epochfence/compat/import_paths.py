"""Keeps the module paths of earlier releases working.

Importing a moved module, such as `epochfence.clock`, returns a proxy for its new location, `epochfence.system.clock`.
The old paths are never removed. Those that 0.6.0 had deprecated emit a DeprecationWarning. Later ones do not, because
pickles store them, and a program that runs with `-W error` could no longer load its data.

A name that changed within its module has an ordinary alias at the end of that module.
"""

import sys
import warnings
from collections.abc import Callable, Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec
from operator import attrgetter
from types import CodeType, ModuleType
from typing import Any, cast

_DEPRECATED_PATHS = {
    # Names of release 0.1.0.
    "audit.answers": "audit.verification.inputs",
    "audit.beginning": "audit.verification.verifier",
    "audit.buckets": "audit.report",
    "audit.calls": "audit.verification.call_rules",
    "audit.changes": "audit.what_if",
    "audit.checkpoints": "audit.verification.checkpoints",
    "audit.container": "audit.export_files",
    "audit.counting": "audit.verification.partition",
    "audit.differences": "audit.verification.findings",
    "audit.distribution": "audit.report",
    "audit.ending": "audit.verification.final_checks",
    "audit.escapes": "audit.render.messages",
    "audit.exported_record": "audit.export_files",
    "audit.files": "audit.export_source",
    "audit.gaps": "audit.archive",
    "audit.history": "audit.archive",
    "audit.inputs": "audit.verification.verifier",
    "audit.iterators": "audit.archive",
    "audit.lacking": "audit.missing_data",
    "audit.manifest": "audit.export_manifest",
    "audit.mermaid": "audit.render.mermaid",
    "audit.noting": "audit.verification.findings",
    "audit.opening": "audit.export_reading",
    "audit.page": "audit.render.timeline",
    "audit.parallel": "audit.verification.verifier",
    "audit.proof": "audit.verification.verifier",
    "audit.ranges": "audit.time_ranges",
    "audit.repairs": "audit.verification.inputs",
    "audit.report_files": "audit.render.report",
    "audit.report_page": "audit.render.report",
    "audit.reporting": "audit.report",
    "audit.sentences": "audit.render.messages",
    "audit.sheet": "audit.time_ranges",
    "audit.table": "audit.verification.table",
    "audit.unverifiable": "audit.unreplayable_calls",
    "audit.writers": "audit.verification.verifier",
    "clients.answering": "clients.round_trip",
    "clients.attending.attendant": "clients.dispatch_loop",
    "clients.attending.dispatches": "clients.open_dispatches",
    "clients.attending.grouped": "clients.journal.batch_writer",
    "clients.checking": "clients.bodies",
    "clients.course": "clients.planner_call",
    "clients.reading.committed_log": "log.kafka.committed_log",
    "clients.reading.committed_reading": "log.kafka.async_reader",
    "clients.reading.point_lookup": "log.kafka.point_lookup",
    "clients.reading.shared_reading": "clients.reading.group_reader",
    "clients.reading.time_merge": "log.time_merge",
    "clients.reading.watching": "clients.reading.call_watches",
    "clients.sending.input_topics": "log.kafka.input_topics",
    "clients.sending.line_sending": "clients.sender",
    "clients.sending.sender": "clients.sender",
    "clients.standing": "clients.call_state",
    "demo.participants": "demo.naive",
    "engine.chain": "log.running_hash",
    "engine.collector": "system.gc_tuning",
    "engine.history": "log.interface",
    "engine.kafka.client_config": "log.kafka.options",
    "engine.kafka.cluster_calls": "log.kafka.admin_requests",
    "engine.kafka.error_kinds": "log.kafka.errors",
    "engine.kafka.faults": "engine.kafka.consumer_errors",
    "engine.kafka.history": "log.kafka.reader",
    "engine.process.clock": "system.clock",
    "engine.process.disk_store": "engine.process.rocksdb_store",
    "engine.process.halts": "engine.process.worker",
    "engine.process.http_server": "engine.process.status_server",
    "engine.process.logs": "logger",
    "engine.process.restore": "engine.process.assignment",
    "engine.process.standing": "engine.process.call_counts",
    "engine.process.status": "engine.process.status_server",
    "engine.process.temporary": "engine.process.temporary_processor",
    "engine.recovery": "engine.startup_recovery",
    "engine.refold": "engine.table_catch_up",
    "engine.topics.cluster": "log.kafka.topic_setup",
    "engine.topics.facts": "log.kafka.topic_metadata",
    "engine.topics.schema_keys": "wire.fingerprint",
    "engine.topics.schema_lookup": "log.kafka.schemas",
    "engine.topics.schemas": "log.kafka.schema_writing",
    "engine.topics.specs": "log.topics",
    "operations.group": "operations.consumer_group_lag",
    "operations.repairing": "operations.repair",
    "simulation.asking": "simulation.explorer_events",
    "simulation.explored": "simulation.exploration_report",
    "simulation.folding": "simulation.explorer_fold",
    "simulation.lines": "simulation.jsonl_fold",
    "simulation.naive": "simulation.last_writer",
    "simulation.template": "simulation.traces",
    "simulation.workload": "simulation.policies",
    "testing.faces": "testing.brokers",
    # Names of release 0.2.0.
    "agents.mcp_proxy": "mcp_proxy",
    "agents.mcp_proxy.check": "mcp_proxy.authoring.check",
    "agents.mcp_proxy.config": "mcp_proxy.config",
    "agents.mcp_proxy.fence": "mcp_proxy.fence.proxy_fence",
    "agents.mcp_proxy.http_clients": "mcp_proxy.transport.listen",
    "agents.mcp_proxy.keeper": "mcp_proxy.daemon",
    "agents.mcp_proxy.observed": "mcp_proxy.authoring.observed",
    "agents.mcp_proxy.paths": "mcp_proxy.json_paths",
    "agents.mcp_proxy.pipe": "mcp_proxy.pipe",
    "agents.mcp_proxy.probe": "mcp_proxy.authoring.probe",
    "agents.mcp_proxy.replies": "mcp_proxy.fence.model_messages",
    "agents.mcp_proxy.servers": "mcp_proxy.transport.servers",
    "agents.mcp_proxy.session": "mcp_proxy.transport.session",
    "agents.mcp_proxy.started_calls": "mcp_proxy.fence.bodies",
    "agents.mcp_proxy.state_directory": "mcp_proxy.state_directory",
    "agents.mcp_proxy.status": "mcp_proxy.status",
    "agents.mcp_proxy.undo_guessing": "mcp_proxy.authoring.undo_guessing",
    "agents.mcp_proxy.undo_tool_calls": "mcp_proxy.fence.undo_tool_calls",
    "agents.mcp_proxy.url_server": "mcp_proxy.transport.url_server",
    "calls.keys": "agents.identity.key_text",
    "calls.values": "agents.values.serialization",
    "asyncio_compat": "system.asyncio_compat",
    "clients.connection": "clients.connections.interface",
    "clients.file_connection": "clients.connections.file",
    "clients.file_sender": "clients.connections.file_sender",
    "clients.kafka_connection": "clients.connections.kafka",
    "clients.log_connection": "clients.connections.opening",
    "clients.reading.decisions": "clients.reading.listing",
    "clock": "system.clock",
    "gc_tuning": "system.gc_tuning",
    "log.decisions": "log.committed_decision",
    "printable": "text.printable",
    "replay.decisions": "replay.sealed_runs",
    "resources": "wire.data_files",
    "sqlite_fork_lock": "log.file.sqlite_fork_lock",
    "sqlite_side_files": "log.file.sqlite_side_files",
    "text_input": "text.input",
    # Names of release 0.3.0.
    "audit.export_archive": "audit.export_reading",
    "audit.findings": "audit.verification.findings",
    "audit.on_disk": "audit.verification.on_disk",
    "audit.overview": "audit.outcome_counts",
    "audit.table_check": "audit.verification.table",
    "audit.undo_order": "audit.verification.undo_order",
    "audit.waiting": "audit.escalated_calls",
    "calls.by_a_person": "calls.rollback.operator_rollback",
    "calls.rollbacks": "calls.rollback.rollbacks",
    "calls.sharing": "calls.rollback.holding",
    "cli._archive": "cli._log_options",
    "cli._stories": "cli._print_summaries",
    "clients.asyncio_compat": "system.asyncio_compat",
    "clients.reading.table": "clients.reading.epoch_table",
    "clients.reading.view": "clients.reading.sql_view",
    "clients.threads": "system.threads",
    "console.live": "audit.console.dashboard",
    "engine.memory_table": "engine.closed_calls_in_memory",
    "engine.stored_table": "engine.closed_calls_on_disk",
    "log.clock": "system.clock",
    "log.file.lock": "log.file.processor_lock",
    "log.kafka.archive_note": "log.kafka.archive_location",
    "log.kafka.requests": "log.kafka.admin_requests",
    "log.thread_pool": "system.thread_pool",
    "mcp_proxy.account_keys": "mcp_proxy.fence.account_keys",
    "mcp_proxy.accounts": "mcp_proxy.fence.accounts",
    "mcp_proxy.bodies": "mcp_proxy.fence.bodies",
    "mcp_proxy.caretakers": "mcp_proxy.fence.undo_sessions",
    "mcp_proxy.check": "mcp_proxy.authoring.check",
    "mcp_proxy.config_warnings": "mcp_proxy.authoring.config_warnings",
    "mcp_proxy.core_terms": "mcp_proxy.fence.runtime_mapping",
    "mcp_proxy.credentials": "mcp_proxy.transport.token_owners",
    "mcp_proxy.drafts": "mcp_proxy.authoring.drafts",
    "mcp_proxy.earlier_tasks": "mcp_proxy.fence.task_recovery",
    "mcp_proxy.fenced_call": "mcp_proxy.fence.fenced_call",
    "mcp_proxy.http_clients": "mcp_proxy.transport.listen",
    "mcp_proxy.http_link": "mcp_proxy.transport.listen_connection",
    "mcp_proxy.http_requests": "mcp_proxy.transport.listen_sessionless",
    "mcp_proxy.http_sessions": "mcp_proxy.transport.listen_sessions",
    "mcp_proxy.http_users": "mcp_proxy.transport.listen_users",
    "mcp_proxy.keeper": "mcp_proxy.daemon",
    "mcp_proxy.login": "mcp_proxy.transport.login",
    "mcp_proxy.misfits": "mcp_proxy.authoring.config_mistakes",
    "mcp_proxy.observed": "mcp_proxy.authoring.observed",
    "mcp_proxy.owed_calls": "mcp_proxy.fence.outstanding_calls",
    "mcp_proxy.probe": "mcp_proxy.authoring.probe",
    "mcp_proxy.readings": "mcp_proxy.authoring.server_state",
    "mcp_proxy.replies": "mcp_proxy.fence.model_messages",
    "mcp_proxy.servers": "mcp_proxy.transport.servers",
    "mcp_proxy.session": "mcp_proxy.transport.session",
    "mcp_proxy.tasks": "mcp_proxy.transport.tasks",
    "mcp_proxy.trial": "mcp_proxy.authoring.undo_trial",
    "mcp_proxy.undo_guessing": "mcp_proxy.authoring.undo_guessing",
    "mcp_proxy.undo_plan": "mcp_proxy.fence.undo_plan",
    "mcp_proxy.undo_tool_calls": "mcp_proxy.fence.undo_tool_calls",
    "mcp_proxy.url_exchange": "mcp_proxy.transport.url_exchange",
    "mcp_proxy.url_server": "mcp_proxy.transport.url_server",
    "operations.cluster_health": "operations.diagnostics.cluster_health",
    "operations.cluster_needs": "operations.diagnostics.cluster_requirements",
    "operations.file_repair": "operations.repair_file",
    "operations.findings": "operations.diagnostics.findings",
    "operations.open_transactions": "operations.diagnostics.open_transactions",
    "operations.waiting_calls": "operations.diagnostics.waiting_calls",
    "replay.gc_tuning": "system.gc_tuning",
    "stories.facts": "stories.call_view",
    "stories.relations": "protocol.conventions.relations",
    "stories.remarks": "protocol.conventions.reason_codes",
    # Names of release 0.4.0.
    "agents.arguments": "agents.values.arguments",
    "agents.calls": "agents.fenced_call",
    "agents.context_parameters": "agents.values.context_parameters",
    "agents.declared": "agents.tool_options",
    "agents.missed_calls": "agents.history.missed_calls",
    "agents.model_messages": "agents.history.model_messages",
    "agents.places": "agents.scope.call_sites",
    "agents.same_call": "agents.identity.changed_tools",
    "agents.tools": "agents.decorator",
    "agents.transactions": "agents.scope.transactions",
    "agents.whole_runs": "agents.legacy.whole_runs",
    "audit.render.words": "audit.render.messages",
    "audit.times": "audit.time_ranges",
    "calls.call": "calls.lifecycle",
    "calls.caretaker": "calls.recovery",
    "calls.core": "calls.runtime",
    "calls.runs": "calls.run_state",
    "calls.taking_back": "calls.rollback",
    "calls.taking_back.reports": "calls.rollback.reports",
    "calls.taking_back.rollbacks": "calls.rollback.rollbacks",
    "calls.unfinished": "calls.open_calls",
    "clients.call_run": "clients.planner_call",
    "clients.handlers": "clients.function_runner",
    "clients.spans": "clients.tracing",
    "earlier_names": "compat.import_paths",
    "engine.kafka.pace": "engine.kafka.transaction_size",
    "engine.process.rights": "engine.process.acl_wait",
    "log.kafka.broker_needs": "log.kafka.broker_requirements",
    "log.kafka.rights_by_role": "log.kafka.acls_by_role",
    "log.kafka.tokens": "log.kafka.oauth_tokens",
    "log.kafka.topic_needs": "log.kafka.topic_requirements",
    "mcp_proxy.paths": "mcp_proxy.json_paths",
    "operations.alarms": "operations.watch",
    "operations.processors_group": "operations.consumer_group_lag",
    "operations.receivers": "operations.watch_receivers",
}
MOVED = _DEPRECATED_PATHS | {
    # Names of release 0.6.0.
    "audit.call_rules": "audit.verification.call_rules",
    "audit.stories": "audit.summaries",
    "audit.unfoldable_calls": "audit.unreplayable_calls",
    "audit.verify": "audit.verification.verifier",
    "audit.verify_findings": "audit.verification.findings",
    "audit.verify_table": "audit.verification.table",
    "audit.verify_undo_order": "audit.verification.undo_order",
    "call_view.states": "stories.states",
    "call_view.view": "stories.call_view",
    "calls.earlier_call_wait": "calls.admission",
    "calls.inner_calls": "calls.nested_calls",
    "calls.rollback.by_an_operator": "calls.rollback.operator_rollback",
    "calls.run_until_deadline": "calls.single_attempt",
    "clients.reading.group_reading": "clients.reading.group_reader",
    "compat.agents.whole_runs": "agents.legacy.whole_runs",
    "console": "audit.console",
    "console.access": "audit.console.access",
    "console.first_page": "audit.console.dashboard",
    "console.pages": "audit.console.pages",
    "console.server": "audit.console.server",
    "demo.acts": "demo.scenarios",
    "demo.show": "demo.runner",
    "demo.stage": "demo.signals",
    "demo.verdict": "demo.checks",
    "engine.recovery_at_start": "engine.startup_recovery",
    "log.choice": "log.discovery",
    "log.file.archived": "log.file.archive_commands",
    "log.file.starting": "log.file.processor_launcher",
    "log.kafka.topic_facts": "log.kafka.topic_metadata",
    "mcp_proxy.transport.listen_requests": "mcp_proxy.transport.listen_sessionless",
    "operations.archive_cluster": "operations.archiving.cluster",
    "operations.archive_file": "operations.archiving.file",
    "operations.archive_folder": "operations.archiving.segments",
    "operations.doctor": "operations.diagnostics.doctor",
    "operations.doctor_findings": "operations.diagnostics.findings",
    "operations.doctor_open_transactions": "operations.diagnostics.open_transactions",
    "operations.import_source": "operations.importing.source",
    "operations.import_to_cluster": "operations.importing.to_cluster",
    "operations.import_to_file": "operations.importing.to_file",
    "operations.topic_files": "operations.topic_definitions",
    "operations.watch_webhooks": "operations.watch_receivers",
    "protocol.conventions.closings": "protocol.conventions.resolutions",
    "replay.walk": "replay.input_matching",
    "simulation.seal_orders": "simulation.seal_scenarios",
    "wire.own_codecs": "wire.bundled_codecs",
    "wire.walker": "wire.validator",
    # Names of release 0.7.1.
    "stories.rejections": "log.rejections",
    "stories.repeated_undos": "log.repeated_undos",
}
"""Old module path -> current path, both without the `epochfence.` prefix."""

ELSEWHERE = {
    "calls.caretaker.OVERDUE_AFTER_MS": "calls.sweeper",
    "calls.call.OuterCallEndedError": "calls.request",
    "calls.core.log": "calls.request_tasks",
    "calls.runs.effect_of": "calls.lookup_polling",
    "agents.calls.stored_answer": "agents.values.answers",
    "agents.calls.value_of": "agents.result_conversion",
    "stories.remarks.without_credentials": "text.secret_masking",
    "agents.missed_calls.MissedCallsReader": "agents.history.missed_reader",
    "agents.missed_calls.listed": "agents.history.call_descriptions",
    "agents.missed_calls.recalled": "agents.history.call_descriptions",
    "agents.missed_calls.with_mark": "agents.history.call_descriptions",
    "audit.answers.Answered": "replay.input_matching",
    "audit.gaps.LastGap": "audit.missing_data",
    "audit.history.ClusterArchive": "audit.live_sources",
    "audit.export_archive.ArchiveFolder": "audit.segmented_archive",
    "audit.export_archive.DirectoryArchive": "audit.export_source",
    "audit.export_archive.LogWithArchive": "audit.log_with_archive",
    "audit.export_archive.Own": "audit.log_with_archive",
    "audit.export_archive.WITHOUT_BODIES": "audit.segmented_archive",
    "audit.export_archive.outdated_segments_in": "audit.segmented_archive",
    "audit.export_archive.segment_name": "audit.segmented_archive",
    "audit.export_archive.segment_number": "audit.segmented_archive",
    "audit.export_archive.segments_in": "audit.segmented_archive",
    "audit.proof.Progress": "audit.verification.partition",
    "audit.history.LoggedDecision": "replay.sealed_runs",
    "audit.history.logged_decision": "replay.sealed_runs",
    "audit.inputs.Inputs": "replay.input_matching",
    "audit.report_page.range_words": "audit.render.report_sections",
    "audit.reporting.make_report": "audit.report_builder",
    "audit.verify.End": "audit.verification.final_checks",
    "audit.writers.unknown_schema": "replay.input_matching",
    "calls.rollbacks.first_entries": "calls.rollback.ranges",
    "calls.rollbacks.of_conversation": "calls.rollback.ranges",
    "calls.taking_back.rollbacks.first_entries": "calls.rollback.ranges",
    "calls.taking_back.rollbacks.of_conversation": "calls.rollback.ranges",
    "clients.checking.must_be": "errors",
    "clients.checking.must_be_function": "errors",
    "clients.kafka_connection.connect": "clients.connections.opening",
    "clients.reading.committed_reading.raise_unless_passing": "log.kafka.reader",
    "agents.mcp_proxy.undo_guessing.tool_of": "mcp_proxy.transport.tool_hints",
    "mcp_proxy.undo_guessing.tool_of": "mcp_proxy.transport.tool_hints",
    "mcp_proxy.url_exchange.auth_of": "mcp_proxy.transport.oauth_refresh",
    "mcp_proxy.url_exchange.REDIRECT_URI": "mcp_proxy.transport.oauth_refresh",
    "engine.process.rights.refuse_unfit_topics": "engine.process.preflight",
    "mcp_proxy.readings.with_another_name": "mcp_proxy.fence.not_found_patterns",
}
"""Old qualified name -> current module, for attributes that did not move with the rest of their module."""

RENAMED = {
    "agents.calls.stored_answer": "serialize_result",
    "agents.calls.value_of": "deserialize_result_for_model",
    "agents.mcp_proxy.config.FencedTool": "ToolConfig",
    "agents.mcp_proxy.fence.Fence": "ProxyFence",
    "agents.mcp_proxy.session.Answer": "ServerResponse",
    "clients.reading.decisions.read_decisions": "list_decisions",
    "stories.facts.Facts": "CallView",
    "stories.remarks.BY_HAND": "ReasonCode.UNDONE_BY_HAND",
    "stories.remarks.KEEPING": "ReasonCode.OPERATOR_EPOCH",
    "stories.remarks.KEPT": "ReasonCode.KEPT",
    "stories.remarks.NOT_UNDONE": "ReasonCode.NOT_UNDONE",
    "stories.remarks.NO_UNDO": "ReasonCode.NO_UNDO",
    "stories.remarks.REFUSED": "ReasonCode.REFUSED",
    "agents.mcp_proxy.undo_guessing.Tool": "ListedTool",
    "agents.mcp_proxy.undo_guessing.Undo": "UndoGuess",
    "agents.mcp_proxy.undo_guessing.Place": "ResultField",
    "agents.mcp_proxy.probe.Step": "ProbeStep",
    "agents.mcp_proxy.check.Finding": "ToolAssessment",
    "mcp_proxy.undo_guessing.Tool": "ListedTool",
    "mcp_proxy.undo_guessing.Undo": "UndoGuess",
    "mcp_proxy.undo_guessing.Place": "ResultField",
    "mcp_proxy.probe.Step": "ProbeStep",
    "mcp_proxy.check.Finding": "ToolAssessment",
    "mcp_proxy.caretakers.Caretakers": "UndoSessionPool",
    "mcp_proxy.keeper.Keeper": "Daemon",
    "agents.mcp_proxy.keeper.Keeper": "Daemon",
    "mcp_proxy.tasks.Task": "ServerTask",
}
"""Old qualified name -> current name, for renamed attributes of moved modules."""

SPLIT_OFF = {
    "agents.scope.call_sites": {
        "Function": "agents.scope.accessors",
        "carry": "agents.scope.accessors",
        "list_enclosing_call_ids": "agents.scope.accessors",
        "current_conversation": "agents.scope.accessors",
        "current_model_call": "agents.scope.accessors",
        "this_call": "agents.scope.accessors",
    },
    "agents.values.serialization": {
        "ValueCodec": "agents.values.codec",
        "resolve_annotation": "agents.values.codec",
        "decode_bytes": "agents.values.shapes",
        "has_omitted_fields": "agents.values.shapes",
        "needs_annotation": "agents.values.shapes",
        "iter_secrets": "agents.values.redaction",
    },
    "audit.report": {"make_report": "audit.report_builder"},
}
"""Current module -> {released name: the module that now defines it}, where a re-export would be an import cycle."""

_PACKAGE_PREFIX = "epochfence."


def _load_former_names(module: ModuleType) -> dict[str, str]:
    from epochfence.compat.former_names import get_former_names  # only programs that use an old path pay for it

    return get_former_names(module)


class _MovedModule(ModuleType):
    """A proxy that forwards attribute reads and monkeypatches to the module's new location."""

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.__unpatched__: dict[str, object] = {}

    def __getattr__(self, name: str) -> object:
        module = self._import_target(name)
        if module is None:
            raise AttributeError(f"module {self.__name__!r} has no attribute {name!r}")
        if name == "__all__":
            return [attribute for attribute in dir(self) if not attribute.startswith("_")]
        return attrgetter(self._get_current_name(module, name))(module)

    def __setattr__(self, name: str, value: object) -> None:
        if name.startswith("__") or isinstance(value, _MovedModule) or (module := self._import_target(name)) is None:
            super().__setattr__(name, value)  # the import system sets these
        else:
            if hasattr(self, name):
                self.__unpatched__.setdefault(name, getattr(self, name))
            setattr(module, self._get_current_name(module, name), value)

    def __delattr__(self, name: str) -> None:
        if name in vars(self) or (module := self._import_target(name)) is None:
            super().__delattr__(name)
        # mock and pytest undo a patch with `del` if the attribute was not in the module's `__dict__`.
        elif name in self.__unpatched__:
            setattr(module, self._get_current_name(module, name), self.__unpatched__.pop(name))
        else:
            delattr(module, name)

    def __dir__(self) -> list[str]:
        prefix = f"{self.__name__.removeprefix(_PACKAGE_PREFIX)}."
        relocated = [name.removeprefix(prefix) for name in (*ELSEWHERE, *RENAMED) if name.startswith(prefix)]
        module = self._import_target("")
        return sorted({*relocated, *dir(module), *_load_former_names(module)} if module else relocated)

    def _get_current_name(self, module: ModuleType, name: str) -> str:
        old_name = f"{self.__name__.removeprefix(_PACKAGE_PREFIX)}.{name}"
        return RENAMED.get(old_name) or _load_former_names(module).get(name, name)

    def _import_target(self, name: str) -> ModuleType | None:
        """Import the module that now defines `name`. Return None for an old package that held only submodules."""
        old_path = self.__name__.removeprefix(_PACKAGE_PREFIX)
        new_path = ELSEWHERE.get(f"{old_path}.{name}", MOVED.get(old_path))
        return None if new_path is None else import_module(_PACKAGE_PREFIX + new_path)


class _MovedModuleFinder:
    """Finder and loader for old module paths. It is last on `sys.meta_path`, so real modules take precedence."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if not fullname.startswith(_PACKAGE_PREFIX):
            return None
        name = fullname.removeprefix(_PACKAGE_PREFIX)
        is_package = any(old_path.startswith(f"{name}.") for old_path in MOVED)
        return ModuleSpec(fullname, cast(Any, self), is_package=is_package) if name in MOVED or is_package else None

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        module = _MovedModule(spec.name)
        if spec.submodule_search_locations is not None:
            # Using the new package's path would load its submodules a second time.
            module.__path__ = []
        return module

    def exec_module(self, module: ModuleType) -> None:
        new_path = _DEPRECATED_PATHS.get(module.__name__.removeprefix(_PACKAGE_PREFIX))
        if new_path is not None:
            warnings.warn(
                f"{module.__name__} has moved to {_PACKAGE_PREFIX}{new_path}", DeprecationWarning, stacklevel=2
            )

    def get_code(self, fullname: str) -> CodeType:
        """Support `python -m <old path>` by running the current module."""
        new_path = _PACKAGE_PREFIX + MOVED[fullname.removeprefix(_PACKAGE_PREFIX)]
        return compile(f"import runpy; runpy.run_module({new_path!r}, None, '__main__', True)", fullname, "exec")


def make_split_off_getattr(module: str) -> Callable[[str], object]:
    """Return a module-level `__getattr__` (PEP 562) that imports the module's names in `SPLIT_OFF` when used."""
    new_paths = SPLIT_OFF[module.removeprefix(_PACKAGE_PREFIX)]

    def module_getattr(name: str) -> object:
        if name == "__all__":  # for `import *`
            return [each for each in (*vars(sys.modules[module]), *new_paths) if not each.startswith("_")]
        if name not in new_paths:
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        return getattr(import_module(_PACKAGE_PREFIX + new_paths[name]), name)

    return module_getattr


def install_legacy_import_hooks() -> None:
    """Register the finder of moved modules. Called when `epochfence` is imported."""
    sys.meta_path.append(_MovedModuleFinder())
