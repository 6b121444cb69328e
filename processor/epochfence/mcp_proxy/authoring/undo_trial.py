"""Test an undo on a real MCP server for `mcp probe`, by comparing the state before the call and after the undo.

Most harmful undos work in the simple case: `delete_file` undoes `write_file` only if the file was new. A correct config
reads the file first (`before`), and then either deletes it (`undo_new`) or writes the old content back (`undo`). Their
arguments come from the call's `values`: a dict of its "arguments", its "result" and the "before" response. So a trial:

1. Only reads at first, to learn how the server says "not found" and to check that the call could be undone.
2. Calls the tool.
3. Calls it again and undoes that, which must leave the first call's object intact.
4. Undoes the first call, which must restore the initial state.

The `ProbeRecorder` collects the result of each check, and the calls that are not yet undone.
"""

import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from typing import Any

from epochfence.errors import EpochfenceError, UsageError
from epochfence.mcp_proxy.authoring import server_state
from epochfence.mcp_proxy.authoring.config_mistakes import find_dropped_options, find_unusable_helpers
from epochfence.mcp_proxy.authoring.existing_objects import (
    Target,
    find_older_target,
    is_any_listed,
    list_targets,
    may_remove_object,
)
from epochfence.mcp_proxy.authoring.findings import ProbeRecorder
from epochfence.mcp_proxy.authoring.not_found_detection import NotFoundFormat, detect_not_found_format
from epochfence.mcp_proxy.authoring.probe_inputs import explain_unusable_read, require_valid_read, warn
from epochfence.mcp_proxy.authoring.server_state import ServerState, call_tool, describe_difference, read_state
from epochfence.mcp_proxy.authoring.trial_arguments import iter_string_variants, vary_content
from epochfence.mcp_proxy.config import ToolConfig
from epochfence.mcp_proxy.fence import not_found_patterns, undo_plan
from epochfence.mcp_proxy.fence.server_errors import (
    advise_failed,
    apply_failed,
    get_error_text,
    had_no_effect,
)
from epochfence.mcp_proxy.fence.undo_plan import CallValues, NeedsPersonError, ToolRequest, get_undo_error, was_absent
from epochfence.mcp_proxy.json_paths import MISSING, fill_template, is_optional, iter_paths, parse_path, uses_root
from epochfence.mcp_proxy.transport.messages import ServerResponse
from epochfence.mcp_proxy.transport.session import Session
from epochfence.mcp_proxy.transport.tool_hints import CONTENT_PARAMETERS, ListedTool
from epochfence.stories.probe_report import ProbeCheck
from epochfence.text.toml_text import format_toml_lines

_MAX_LIST_VARIANTS = 4

Arguments = dict[str, Any]
MakeCall = Callable[[Arguments], Awaitable[ServerResponse]]


class WrongUndoError(EpochfenceError):
    """The undo has failed, or has not restored the state."""


def format_not_restored(state_diff: str) -> str:
    advice = "Restore it yourself, or use --ignore if this does not matter"
    return f"the undo has NOT RESTORED the state: {state_diff}. {advice}"


class RefusedCallError(EpochfenceError):
    """The tool under test returned an error."""


class UndoTrial:
    """Reads the state with the server's read tools, plus `extra_reads` (--read), minus `ignored_tools` (--ignore)."""

    def __init__(
        self,
        session: Session,
        tool_name: str,
        tools: Mapping[str, ListedTool],
        config: ToolConfig,
        extra_reads: list[ToolRequest],
        ignored_tools: Collection[str],
        report_step: Callable[[str], None],
        recorder: ProbeRecorder | None = None,
    ) -> None:
        self._recorder = recorder or ProbeRecorder(tool_name, WrongUndoError)
        self._session = session
        self._tool_name = tool_name
        self._tools = tools
        self._unignored_tools = {name: tool for name, tool in tools.items() if name not in ignored_tools}
        self._extra_reads = extra_reads
        self._report_step = report_step
        self.slowest_read_s = 0.0  # of the `before` tool
        self._config = config
        self.is_effect_observed = False  # unless a read has shown the effect, the trial proves nothing
        self.changed_reads: set[str] = set()  # the reads that showed the effect of the call with the user's arguments
        self._manual_undo_advice = f"Undo this call of {tool_name} yourself"

    def _build_before_request(self, arguments: Arguments) -> ToolRequest | None:
        before_arguments = fill_template(self._config.before_arguments, {"arguments": arguments})
        if self._config.before is None or before_arguments is MISSING:
            return None
        return ToolRequest(self._config.before, before_arguments)

    def build_state_reads(self, arguments: Arguments) -> list[ToolRequest]:
        before = self._build_before_request(arguments)
        explicit_reads = self._extra_reads if before is None else [*self._extra_reads, before]
        return explicit_reads + server_state.build_state_reads(arguments, self._unignored_tools)

    async def run(self, arguments: Arguments, make_call: MakeCall) -> None:
        """Test the undo. `make_call` sends the main call, with the user's arguments.

        Raises UsageError before anything has changed, and EpochfenceError if the undo is wrong.
        """
        await self._validate_not_found_handling(arguments)
        values = await self._prepare_undo_values(arguments)
        if blocker := next(find_unusable_helpers(self._tool_name, self._config, self._tools), None):
            raise WrongUndoError(f"the undo cannot work, so the probe changed nothing. {blocker}")
        if _undo_uses_only_arguments(self._config):
            # Only the reads can keep such an undo from deleting an object that existed before the probe.
            for read in self._extra_reads:
                await require_valid_read(self._session, read, self._tools[read.tool])
        await self._detect_writing_reads(arguments)
        if self._config.undo_new and not was_absent(self._config, values):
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
                self._recorder.writing_reads.append(f"--read {read.tool}")
                fix = "Restore it and name a call that only reads, or use --ignore if this does not matter"
                warn(f"--read {read.tool} seems to write: {diff}. {fix}")

    async def _validate_not_found_handling(self, arguments: Arguments) -> None:
        read_request = self._build_before_request(arguments)
        if read_request is None or not self._config.writes_back:
            return
        not_found = await detect_not_found_format(self._session, read_request)
        if not_found is not None and _would_store_not_found(self._config, not_found, arguments):
            line = format_toml_lines({"before_absent": not_found.pattern})[0]
            raise WrongUndoError(
                "the undo is WRONG for an object that does not exist: it would store the server's notice as the "
                f"value. The probe changed nothing. Add {line}"
            )

    async def _prepare_undo_values(self, arguments: Arguments) -> CallValues:
        """Return the arguments and old state. Raises UsageError if they would not suffice to undo the call."""
        config = self._config
        values = await self._fetch_pre_call_values(arguments)
        advice = "so the probe could not undo this call. It changed nothing"
        try:
            _, template = undo_plan.select_undo(config, values)
        except NeedsPersonError as error:
            suggestion = "one that exists" if config.undo else "one that does not exist"
            raise UsageError(f"{error}, {advice}. Probe another object: {suggestion}") from None
        if path := _find_unfilled_path(template, values):
            raise UsageError(f"{path} has no value, {advice}")
        for key, name in find_dropped_options(self._tools[self._tool_name], config, self._tools):
            if name in arguments:
                raise UsageError(f"`{key}_arguments` does not pass {name!r} on, {advice}")
        return values

    async def _fetch_pre_call_values(self, arguments: Arguments) -> CallValues:
        started_s = time.monotonic()
        values = await undo_plan.fetch_pre_call_values(self._session, self._config, arguments)
        self.slowest_read_s = max(self.slowest_read_s, time.monotonic() - started_s)
        return values

    async def _call_tool(self, arguments: Arguments) -> ServerResponse:
        self._recorder.results.calls += 1
        return await call_tool(self._session, ToolRequest(self._tool_name, arguments))

    async def _track_call(self, make_call: MakeCall, arguments: Arguments) -> ServerResponse:
        """List the call as open before it is sent, since it may take effect without an answer."""
        self._recorder.calls_not_undone.append(server_state.format_request(ToolRequest(self._tool_name, arguments)))
        response = apply_failed(await make_call(arguments), self._config)
        self._recorder.calls_not_undone[-1] += f" (answer: {server_state.get_response_text(response):.200})"
        return response

    async def _rehearse_on_new_object(self, arguments: Arguments) -> None:
        """Test with a random name first, so that a wrong undo cannot damage the user's existing object."""
        paths = map(parse_path, iter_paths(self._config.before_arguments))
        id_parameters = [segments[1] for segments in paths if len(segments) > 1]  # "path" in $.arguments.path
        new_arguments = not_found_patterns.randomize_identifier(arguments, id_parameters)
        with suppress(RefusedCallError, UsageError):
            if new_arguments is not None:
                self._report_step("tries a thing that does not exist")
                await self._run_steps(new_arguments, self._call_tool)
                return
        self._report_step("could not make a new thing")

    async def _run_steps(self, arguments: Arguments, make_call: MakeCall) -> None:
        # Step 1: read only. Stop if the arguments name an existing object that the undo would delete.
        values = await self._prepare_undo_values(arguments)
        reads, old_state = await server_state.read_stable_state(self._session, self.build_state_reads(arguments))
        targets = _list_named_targets(self._config, values)
        if self._undo_removes_object and is_any_listed(targets, reads, old_state):
            raise _build_existing_object_error(self._config)

        # Step 2: call. Send no undo if the result, or the lack of a change, shows that its target is an older object.
        response = await self._track_call(make_call, arguments)
        new_state = await read_state(self._session, reads)
        if (error := get_error_text(response)) is not None:
            if new_state == old_state and had_no_effect(response, self._config, arguments=arguments):
                self._recorder.calls_not_undone.pop()
            raise self._build_call_error(response, error, effect=describe_difference(old_state, new_state))
        values["result"] = response.result
        self.changed_reads = {key for key in old_state if old_state[key] != new_state[key]}
        has_changed = bool(self.changed_reads)
        if problem := _describe_preexisting_target(self._config, values, old_state, new_state):
            advice = self._manual_undo_advice if has_changed else "The call changed nothing"
            raise WrongUndoError(f"the undo is WRONG: {problem}. It was not sent. {advice}")
        if has_changed:
            await self._stop_if_target_was_not_added(values, reads, old_state, new_state)
            self.is_effect_observed = True
        elif _undo_uses_only_arguments(self._config):
            await self._stop_if_object_may_be_older(values, reads, old_state)

        # Steps 3 and 4: test further calls, then undo the first one even if they fail.
        try:
            await self._verify_write_back(arguments)
            await self._check_extra_reads(old_state, new_state)
            if has_changed and _can_undo(self._config, values):
                with self._recorder.checking(ProbeCheck.UNDO_SPARES_EQUAL_CALL):
                    await self._test_further_calls(arguments, values, reads, new_state)
        finally:
            # A wrong undo of the second call may have removed the first call's object too.
            is_already_undone = has_changed and await read_state(self._session, reads) == old_state
            if not is_already_undone:
                await self._undo_first_call(values, reads, old_state)
            self._recorder.calls_not_undone.clear()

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
                f"{self._manual_undo_advice}, and name only new objects"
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
            fix = self._recorder.results.incomplete or "Name a new object, and a --read that shows it"
            reason = f"no --read showed an effect of {self._tool_name}, so its object may be older than the probe"
            raise EpochfenceError(f"{reason} and is not undone. {fix}")

    async def _check_extra_reads(self, old_state: ServerState, new_state: ServerState) -> None:
        """Mark the report incomplete if a read that the user supplied cannot show the call's effect."""
        problems = [
            await explain_unusable_read(self._session, read, self._tools[read.tool], old_state, new_state)
            for read in self._extra_reads
        ]
        self._recorder.results.incomplete = ". ".join(filter(None, problems))

    def _build_call_error(self, response: ServerResponse, error: str, effect: str | None) -> EpochfenceError:
        failure = f"{self._tool_name} fails with these arguments: {error}"
        if response.is_suspected_error:
            failure += f". It has no isError, so {advise_failed(response)}"
        if effect:
            return WrongUndoError(f"{failure}. The error came after an effect: {effect}")
        return RefusedCallError(failure)

    async def _test_further_calls(
        self, arguments: Arguments, values: CallValues, reads: list[ToolRequest], expected_state: ServerState
    ) -> None:
        """Check that undoing further calls leaves the first call's object intact."""
        self._report_step("tries a thing that exists")
        varied_arguments = vary_content(arguments)
        await self._call_and_undo(varied_arguments, reads, expected_state)
        if not uses_root(self._config.undo_arguments, "result"):
            return
        # For an identical call, a server may return the existing object, which the undo would then delete.
        if varied_arguments != arguments:
            await self._call_and_undo(arguments, reads, expected_state)
        result_paths = [path for path in iter_paths(self._config.undo_arguments) if uses_root(path, "result")]
        result_values = [fill_template(path, values) for path in result_paths]
        if any(isinstance(value, list) for value in result_values):
            await self._test_other_item(arguments, reads, expected_state)

    async def _test_other_item(self, arguments: Arguments, reads: list[ToolRequest], expected: ServerState) -> None:
        """Catch an undo that deletes every item of a returned list, including those that existed before."""
        self._report_step("tries another item, because the list in the answer may also have the old ones")
        successes = 0
        for variant in list(iter_string_variants(arguments))[-_MAX_LIST_VARIANTS:]:
            successes += await self._call_and_undo(variant, reads, expected)
        if not successes:
            reason = f"{self._tool_name} takes no other item"
            raise EpochfenceError(f"{reason}, so the probe has proved nothing about its list")

    async def _call_and_undo(self, arguments: Arguments, reads: list[ToolRequest], expected_state: ServerState) -> bool:
        """Return whether the call succeeded and was undone. Raises WrongUndoError if the state is not restored."""
        if len(self._recorder.calls_not_undone) > 1:  # an earlier further call was not undone
            return False
        values = await self._fetch_pre_call_values(arguments)
        try:
            _, template = undo_plan.select_undo(self._config, values)
        except NeedsPersonError as error:
            self._report_no_undo(f"a second call could not be undone: {error}")
            return False
        if path := _find_unfilled_path(template, values):
            self._report_no_undo(f"a second call could not be undone: {path} has no value")
            return False
        response = await self._track_call(self._call_tool, arguments)
        if get_error_text(response) is None:
            values["result"] = response.result
            await self._verify_write_back(arguments)
        if had_no_effect(response, self._config, arguments=arguments):
            self._report_no_undo("the server refuses, so no undo runs")
        elif undo_plan.may_be_refusal(self._config, response, arguments):
            self._report_no_undo("`harmless` does not cover the error, so the call would be escalated")
        else:
            try:
                await self._undo(values, ProbeCheck.UNDO_SPARES_EQUAL_CALL)
            except NeedsPersonError as error:
                self._report_no_undo(f"a person would be asked: {error}")
                if await read_state(self._session, reads) == expected_state:
                    self._recorder.calls_not_undone.pop()
                return False
        if (diff := describe_difference(expected_state, await read_state(self._session, reads))) is not None:
            raise WrongUndoError(
                f"the undo is WRONG for an object that existed before the call: {diff}. See also --ignore"
            )
        self._recorder.calls_not_undone.pop()
        return get_error_text(response) is None

    def _report_no_undo(self, reason: str) -> None:
        self._report_step(reason)
        self._recorder.skip_reasons[ProbeCheck.UNDO_SPARES_EQUAL_CALL] = reason

    async def _undo_first_call(self, values: CallValues, reads: list[ToolRequest], expected_state: ServerState) -> None:
        """Raises WrongUndoError unless `expected_state` is restored."""
        self._report_step("cleans up")
        try:
            await self._undo(values, ProbeCheck.UNDO_WITH_ANSWER)
        except NeedsPersonError as error:
            paths = ", ".join(server_state.iter_result_paths(values["result"])) or "only $.result.text"
            raise WrongUndoError(f"{error}. The answer has {paths:.500}. {self._manual_undo_advice}") from None
        if (state_diff := describe_difference(expected_state, await read_state(self._session, reads))) is not None:
            raise WrongUndoError(format_not_restored(state_diff))

    async def _undo(self, values: CallValues, check: ProbeCheck) -> None:
        """Send the undo, if one is needed. Raises NeedsPersonError or WrongUndoError."""
        request = undo_plan.build_undo_request(self._config, values)
        if request is None:
            return
        response = await call_tool(self._session, request)
        if (failure := get_undo_error(self._config, request, response)) is not None:
            raise WrongUndoError(f"{request.tool} failed: {failure}. {self._manual_undo_advice}")
        if self.changed_reads:
            self._recorder.exercised.add(check)

    async def _verify_write_back(self, arguments: Arguments) -> None:
        """If the undo writes the old value back, check that it extracts exactly that value from the `before` read.

        Suppose that the call wrote "42", and the read now returns "Value: 42". An undo that uses the whole response
        would store the prefix too.
        """
        read_request = self._build_before_request(arguments)
        template = dict(self._config.undo_arguments)
        if read_request is None or self._config.undo != self._tool_name:
            return
        response = await call_tool(self._session, read_request)
        current_values = undo_plan.parse_before_response(self._config, response)
        read_result = current_values.get("before", {})
        for name in template:
            is_written_back = name in CONTENT_PARAMETERS and name in arguments and uses_root(template[name], "before")
            if not is_written_back or fill_template(template[name], current_values) == arguments[name]:
                continue
            source = server_state.find_extraction_template(arguments[name], read_result, read_request.arguments)
            if source is not None:
                corrected = template | {name: source}
                # In memory only, so that the cleanup restores the right value.
                self._config = self._config.model_copy(update={"undo_arguments": corrected})
                line = format_toml_lines({"undo_arguments": corrected})[0]
                raise WrongUndoError(f"the undo is WRONG: it would store more than the old value. Write {line}")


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
