"""Test an undo on a real MCP server for `mcp probe`, by comparing the state before the call and after the undo.

Most harmful undos work in the simple case: `delete_file` undoes `write_file` only if the file was new. A correct config
reads the file first (`before`), and then either deletes it (`undo_new`) or writes the old content back (`undo`).
So a trial:

1. Only reads at first, to learn how the server says "not found" and to check that the call could be undone.
2. Calls the tool.
3. Calls it again and undoes that, which must leave the first call's object intact.
4. Undoes the first call, which must restore the initial state.

Steps 3 and 4 are shared scenarios. The rest of this file keeps them from harming an object older than the probe.
"""

from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Any

from epochfence.errors import EpochfenceError, UsageError
from epochfence.mcp_proxy.authoring.config_mistakes import find_dropped_options, find_unusable_helpers
from epochfence.mcp_proxy.config import ToolConfig
from epochfence.mcp_proxy.fence import not_found_patterns, undo_plan
from epochfence.mcp_proxy.fence.server_errors import (
    advise_failed,
    get_error_text,
)
from epochfence.mcp_proxy.fence.undo_plan import CallValues, NeedsPersonError, ToolRequest, was_absent
from epochfence.mcp_proxy.json_paths import MISSING, fill_template, is_optional, iter_paths, parse_path, uses_root
from epochfence.mcp_proxy.transport.messages import ServerResponse
from epochfence.mcp_proxy.transport.tool_hints import ListedTool
from epochfence.testing.probing.mcp import server_state
from epochfence.testing.probing.mcp.existing_objects import (
    Target,
    find_older_target,
    is_any_listed,
    list_targets,
    may_remove_object,
)
from epochfence.testing.probing.mcp.not_found_detection import NotFoundFormat, detect_not_found_format
from epochfence.testing.probing.mcp.probe_inputs import explain_unusable_read, require_valid_read, warn
from epochfence.testing.probing.mcp.server_state import ServerState, call_tool, describe_difference, read_state
from epochfence.testing.probing.mcp.target import NOT_RESTORED, Arguments, MakeCall, McpCall, McpTarget, WrongUndoError
from epochfence.testing.probing.mcp.trial_arguments import iter_string_variants, vary_content
from epochfence.testing.probing.report import ProbeCheck
from epochfence.testing.probing.shared_scenarios import check_second_call, check_undo_restores
from epochfence.testing.probing.target import Mismatch
from epochfence.text.toml_text import format_toml_lines

_MAX_LIST_VARIANTS = 4
_HARM = Mismatch("the undo is WRONG for an object that existed before the call", "See also --ignore")


class RefusedCallError(EpochfenceError):
    """The tool under test returned an error."""


class UndoTrial:
    """Reads the state with the server's read tools, plus `extra_reads` (--read), minus `ignored_tools` (--ignore)."""

    def __init__(
        self,
        target: McpTarget,
        tools: Mapping[str, ListedTool],
        extra_reads: list[ToolRequest],
        ignored_tools: Collection[str],
    ) -> None:
        self.target = target
        self._evidence = target.evidence
        self._session = target.session
        self._tool_name = target.tool
        self._report_step = target.report_step
        self._tools = tools
        self._unignored_tools = {name: tool for name, tool in tools.items() if name not in ignored_tools}
        self._extra_reads = extra_reads
        self.is_effect_observed = False  # unless a read has shown the effect, the trial proves nothing
        self.changed_reads: set[str] = set()  # the reads that showed the effect of the call with the user's arguments

    @property
    def _config(self) -> ToolConfig:
        return self.target.config  # `verify_write_back` may replace it

    def build_state_reads(self, arguments: Arguments) -> list[ToolRequest]:
        before = self.target.build_before_request(arguments)
        explicit_reads = self._extra_reads if before is None else [*self._extra_reads, before]
        return explicit_reads + server_state.build_state_reads(arguments, self._unignored_tools)

    async def run(self, arguments: Arguments, make_call: MakeCall) -> None:
        """Test the undo. `make_call` sends the main call, with the user's arguments.

        Raises UsageError before anything has changed, and EpochfenceError if the undo is wrong.
        """
        await self._validate_not_found_handling(arguments)
        call = await self._open_undoable_call(arguments)
        if blocker := next(find_unusable_helpers(self._tool_name, self._config, self._tools), None):
            raise WrongUndoError(f"the undo cannot work, so the probe changed nothing. {blocker}")
        if _undo_uses_only_arguments(self._config):
            # Only the reads can keep such an undo from deleting an object that existed before the probe.
            for read in self._extra_reads:
                await require_valid_read(self._session, read, self._tools[read.tool])
        await self._detect_writing_reads(arguments)
        if self._config.undo_new and not was_absent(self._config, call.values):
            await self._rehearse_on_new_object(arguments)
        await self._run_steps(arguments, make_call)

    async def _detect_writing_reads(self, arguments: Arguments) -> None:
        """Report a `--read` that changes the state. This only warns, since a query may just raise a counter."""
        unknown = [read for read in self._extra_reads if not self._tools[read.tool].is_read_only]
        others = [read for read in self.build_state_reads(arguments) if read not in unknown]
        for read in unknown:
            self._report_step(f"reads with {read.tool}, which is not marked read-only. Reads are not undone")
            reads, state = await server_state.read_stable_state(self._session, others)
            await call_tool(self._session, read)
            if diff := describe_difference(state, await read_state(self._session, reads)):
                self._evidence.writing_reads.append(f"--read {read.tool}")
                fix = "Restore it and name a call that only reads, or use --ignore if this does not matter"
                warn(f"--read {read.tool} seems to write: {diff}. {fix}")

    async def _validate_not_found_handling(self, arguments: Arguments) -> None:
        read_request = self.target.build_before_request(arguments)
        if read_request is None or not self._config.writes_back:
            return
        not_found = await detect_not_found_format(self._session, read_request)
        if not_found is not None and _would_store_not_found(self._config, not_found, arguments):
            line = format_toml_lines({"before_absent": not_found.pattern})[0]
            raise WrongUndoError(
                "the undo is WRONG for an object that does not exist: it would store the server's notice as the "
                f"value. The probe changed nothing. Add {line}"
            )

    async def _open_undoable_call(self, arguments: Arguments) -> McpCall:
        """Raises UsageError if the arguments and the old state would not suffice to undo the call."""
        config = self._config
        call = await self.target.open_call(arguments)
        advice = "so the probe could not undo this call. It changed nothing"
        try:
            _, template = undo_plan.select_undo(config, call.values)
        except NeedsPersonError as error:
            suggestion = "one that exists" if config.undo else "one that does not exist"
            raise UsageError(f"{error}, {advice}. Probe another object: {suggestion}") from None
        if path := _find_unfilled_path(template, call.values):
            raise UsageError(f"{path} has no value, {advice}")
        for key, name in find_dropped_options(self._tools[self._tool_name], config, self._tools):
            if name in arguments:
                raise UsageError(f"`{key}_arguments` does not pass {name!r} on, {advice}")
        return call

    async def _rehearse_on_new_object(self, arguments: Arguments) -> None:
        """Test with a random name first, so that a wrong undo cannot damage the user's existing object."""
        paths = map(parse_path, iter_paths(self._config.before_arguments))
        id_parameters = [segments[1] for segments in paths if len(segments) > 1]  # "path" in $.arguments.path
        new_arguments = not_found_patterns.randomize_identifier(arguments, id_parameters)
        with suppress(RefusedCallError, UsageError):
            if new_arguments is not None:
                self._report_step("tries a thing that does not exist")
                await self._run_steps(new_arguments)
                return
        self._report_step("could not make a new thing")

    async def _run_steps(self, arguments: Arguments, make_call: MakeCall | None = None) -> None:
        # Step 1: read only. Stop if the arguments name an existing object that the undo would delete.
        call = await self._open_undoable_call(arguments)
        await self.target.choose_reads(self.build_state_reads(arguments))
        values, reads, old_state = call.values, self.target.reads, self.target.start_state
        targets = _list_named_targets(self._config, values)
        if self._undo_removes_object and is_any_listed(targets, reads, old_state):
            raise _build_existing_object_error(self._config)

        # Step 2: call. Send no undo if the result, or the lack of a change, shows that its target is an older object.
        response = await self.target.call_tool(call, make_call)
        new_state = await self.target.observe()
        if (error := get_error_text(response)) is not None:
            if new_state == old_state and call.declares_no_effect:
                self._evidence.calls_not_undone.pop()
            raise self._build_call_error(response, error, effect=describe_difference(old_state, new_state))
        self.changed_reads = {key for key in old_state if old_state[key] != new_state[key]}
        has_changed = bool(self.changed_reads)
        if problem := _describe_preexisting_target(self._config, values, old_state, new_state):
            advice = self.target.manual_undo_advice if has_changed else "The call changed nothing"
            raise WrongUndoError(f"the undo is WRONG: {problem}. It was not sent. {advice}")
        if has_changed:
            await self._stop_if_target_was_not_added(values, reads, old_state, new_state)
            self.is_effect_observed = True
        elif _undo_uses_only_arguments(self._config):
            await self._stop_if_object_may_be_older(values, reads, old_state)

        # Steps 3 and 4: test further calls, then undo the first one even if they fail.
        try:
            await self.target.verify_write_back(arguments)
            await self._check_extra_reads(old_state, new_state)
            if has_changed and _can_undo(self._config, values):
                with self.target.recorder.run_check(ProbeCheck.UNDO_SPARES_EQUAL_CALL):
                    await self._test_further_calls(call, new_state)
        finally:
            # A wrong undo of the second call may have removed the first call's object too.
            is_already_undone = has_changed and await self.target.observe() == old_state
            if not is_already_undone:
                await self._undo_first_call(call)
            self._evidence.calls_not_undone.clear()

    @property
    def _undo_removes_object(self) -> bool:
        return may_remove_object(self._tool_name, self._config.undo or "")

    async def _stop_if_target_was_not_added(
        self, values: CallValues, reads: list[ToolRequest], old_state: ServerState, new_state: ServerState
    ) -> None:
        """Some read has changed, but that may be a counter, or another item of a batch."""
        targets = _list_named_targets(self._config, values)
        older = find_older_target(targets, old_state, new_state)
        if older is None and targets and self._undo_removes_object:
            named = _build_undo_or_placeholder(self._config, values).arguments
            by_name = {server_state.format_request(read) for read in reads if read.arguments == named}
            is_shown_as_new = not self.changed_reads.isdisjoint(by_name) or is_any_listed(targets, reads, new_state)
            if not is_shown_as_new and await server_state.is_found_by_name(self._session, reads, named):
                older = targets[0]
        if older is not None:
            raise EpochfenceError(
                f"the undo was not sent, because {', '.join(map(repr, older)):.200} seems to be older than the probe. "
                f"{self.target.manual_undo_advice}, and name only new objects"
            )

    async def _stop_if_object_may_be_older(
        self, values: CallValues, reads: list[ToolRequest], state: ServerState
    ) -> None:
        """The call changed no read. It may have "created" an existing directory, which the undo would delete."""
        target = _build_undo_or_placeholder(self._config, values).arguments
        exists = is_any_listed(list_targets(target, values["arguments"]), reads, state)
        if not exists and self._undo_removes_object:  # `lock_file` rightly names an existing file
            exists = await server_state.is_found_by_name(self._session, reads, target)
        if exists:
            reason = f"{self._tool_name} changed nothing that a tool reads"
            raise EpochfenceError(f"{reason}, so it is not undone. Nothing is proved")
        if self._extra_reads:
            await self._check_extra_reads(state, state)
            fix = self.target.results.incomplete or "Name a new object, and a --read that shows it"
            reason = f"no --read showed an effect of {self._tool_name}, so its object may be older than the probe"
            raise EpochfenceError(f"{reason} and is not undone. {fix}")

    async def _check_extra_reads(self, old_state: ServerState, new_state: ServerState) -> None:
        """Mark the report incomplete if a read that the user supplied cannot show the call's effect."""
        problems = [
            await explain_unusable_read(self._session, read, self._tools[read.tool], old_state, new_state)
            for read in self._extra_reads
        ]
        self.target.results.incomplete = ". ".join(filter(None, problems))

    def _build_call_error(self, response: ServerResponse, error: str, effect: str | None) -> EpochfenceError:
        failure = f"{self._tool_name} fails with these arguments: {error}"
        if response.is_suspected_error:
            failure += f". It has no isError, so {advise_failed(response)}"
        if effect:
            return WrongUndoError(f"{failure}. The error came after an effect: {effect}")
        return RefusedCallError(failure)

    async def _test_further_calls(self, first: McpCall, state: ServerState) -> None:
        """Check that undoing further calls leaves `state`, with the first call's object, intact."""
        self._report_step("tries a thing that exists")
        varied_arguments = vary_content(first.arguments)
        await self._call_and_undo(varied_arguments, state)
        if not uses_root(self._config.undo_arguments, "result"):
            return
        # For an identical call, a server may return the existing object, which the undo would then delete.
        if varied_arguments != first.arguments:
            await self._call_and_undo(first.arguments, state)
        result_paths = [path for path in iter_paths(self._config.undo_arguments) if uses_root(path, "result")]
        result_values = [fill_template(path, first.values) for path in result_paths]
        if any(isinstance(value, list) for value in result_values):
            await self._test_other_item(first.arguments, state)

    async def _test_other_item(self, arguments: Arguments, state: ServerState) -> None:
        """Catch an undo that deletes every item of a returned list, including those that existed before."""
        self._report_step("tries another item, because the list in the answer may also have the old ones")
        successes = 0
        for variant in list(iter_string_variants(arguments))[-_MAX_LIST_VARIANTS:]:
            successes += await self._call_and_undo(variant, state)
        if not successes:
            reason = f"{self._tool_name} takes no other item"
            raise EpochfenceError(f"{reason}, so the probe has proved nothing about its list")

    async def _call_and_undo(self, arguments: Arguments, state: ServerState) -> bool:
        """Return whether the call succeeded and was undone. Raises WrongUndoError if `state` is not restored."""
        target = self.target
        if len(self._evidence.calls_not_undone) > 1:  # an earlier further call was not undone
            return False
        call = await target.open_call(arguments)
        try:
            _, template = undo_plan.select_undo(self._config, call.values)
        except NeedsPersonError as error:
            target.report_no_undo(f"a second call could not be undone: {error}")
            return False
        if path := _find_unfilled_path(template, call.values):
            target.report_no_undo(f"a second call could not be undone: {path} has no value")
            return False
        try:
            await check_second_call(target, call, state, false_refusal=_HARM, harm=_HARM)
        except NeedsPersonError as error:
            target.report_no_undo(f"a person would be asked: {error}")
            if await target.observe() == state:
                self._evidence.calls_not_undone.pop()
            return False
        self._record_undo(call, ProbeCheck.UNDO_SPARES_EQUAL_CALL)
        self._evidence.calls_not_undone.pop()
        return call.has_succeeded

    async def _undo_first_call(self, call: McpCall) -> None:
        """Raises WrongUndoError unless the start state is restored."""
        self._report_step("cleans up")
        try:
            await check_undo_restores(self.target, call, NOT_RESTORED)
        except NeedsPersonError as error:
            paths = ", ".join(server_state.iter_result_paths(call.values["result"])) or "only $.result.text"
            raise WrongUndoError(f"{error}. The answer has {paths:.500}. {self.target.manual_undo_advice}") from None
        self._record_undo(call, ProbeCheck.UNDO_WITH_ANSWER)

    def _record_undo(self, call: McpCall, check: ProbeCheck) -> None:
        if call.is_undone and self.changed_reads:
            self.target.recorder.unexercised.discard(check)


# ---- checks that keep the trial from damaging the user's data --------------------------------------------------------


def _find_unfilled_path(template: dict[str, Any], values: CallValues) -> str | None:
    for path in iter_paths(template):
        is_known_before_call = parse_path(path)[0] not in ("result", "item")  # `$.item` is a loop variable
        if is_known_before_call and not is_optional(path) and fill_template(path, values) is MISSING:
            return path
    return None


def _would_store_not_found(config: ToolConfig, not_found: NotFoundFormat, arguments: dict[str, Any]) -> bool:
    """Before the call: whether the undo would write the server's "not found" message back as the old value.

    Comparing states cannot catch this, because a stored "not found" looks the same as a real one.
    """
    samples = (sample | {"arguments": arguments} for sample in not_found.samples)
    return any(not was_absent(config, values) and _can_undo(config, values) for values in samples)


def _list_named_targets(config: ToolConfig, values: CallValues) -> list[Target]:
    """Return the objects that the undo would name, if it takes them from the call's arguments alone."""
    undo_arguments = fill_template(config.undo_arguments, values) if _undo_uses_only_arguments(config) else MISSING
    return [] if undo_arguments is MISSING else list_targets(undo_arguments, values["arguments"])


def _build_existing_object_error(config: ToolConfig) -> UsageError:
    if any(iter_paths(config.undo_arguments)):
        return UsageError(f"this object seems to exist, and {config.undo} would remove it. Name a new one")
    return UsageError(
        f"`undo_arguments` has only constants, so {config.undo} would remove an object that seems to exist. "
        'Identify the new object with a path, such as "$.result.json.id"'
    )


def _describe_preexisting_target(
    config: ToolConfig, values: CallValues, old_state: ServerState, new_state: ServerState
) -> str | None:
    """After the call: if the undo would take an older object's id from the result, return a message that says so."""
    templates = config.undo_arguments
    if not uses_root(templates, "result") or not _can_undo(config, values):
        return None
    request = _build_undo_or_placeholder(config, values)
    result_values = [value for name, value in request.arguments.items() if uses_root(templates.get(name), "result")]
    argument_values = server_state.collect_scalars(values["arguments"])
    for value in server_state.collect_scalars(result_values):
        if server_state.is_preexisting_id(value, argument_values, old_state, new_state):
            return f"{request.tool} would get {value!r}, which existed before the call"
    return None


def _build_undo_or_placeholder(config: ToolConfig, values: CallValues) -> ToolRequest:
    """Return the undo request, or an empty one if the call created nothing."""
    return undo_plan.build_undo_request(config, values) or ToolRequest("", {})


def _can_undo(config: ToolConfig, values: CallValues) -> bool:
    with suppress(NeedsPersonError):
        return undo_plan.build_undo_request(config, values) is not None
    return False


def _undo_uses_only_arguments(config: ToolConfig) -> bool:
    """Such an undo cannot tell whether the call really created the object that it removes."""
    return config.before is None and not uses_root(config.undo_arguments, "result")
