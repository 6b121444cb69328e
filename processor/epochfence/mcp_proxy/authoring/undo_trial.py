"""Tests an undo on a real MCP server for `mcp probe`, by comparing the state before the call and after the undo.

Most harmful undos work in the simple case: `delete_file` undoes `write_file` only if the file was new. A correct config
for `write_file` has these keys:

    before         read_file, which runs first and fetches the old content
    before_absent  a regex for its "no such file" response
    undo_new       delete_file, used if that matched
    undo           otherwise write_file with the old content (a *write-back*)

Their arguments are JSON paths into the call's `values`, from the root `$.arguments`, `$.before` or `$.result`.

An undo that the user configured is only judged. If there is none, the trial starts from a `guess`, and corrects or
drops its parts in `learned_keys` as it goes. `UndoTrial.run`:

1. Only reads at first, to learn how the server says "not found" and to check that the call could be undone.
2. Calls the tool (`_run_scenarios`). If the user's object exists, it may rehearse on a new one (`_test_new_object`).
3. Calls it again and undoes that, which must leave the first call's object intact (`_test_existing_object`).
4. Undoes the first call, which must restore the initial state (`_clean_up`).
"""

import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from typing import Any

from epochfence.errors import EpochfenceError, UsageError
from epochfence.mcp_proxy.authoring import server_state
from epochfence.mcp_proxy.authoring.config_mistakes import find_dropped_options, find_unrestored_option, is_write_back
from epochfence.mcp_proxy.authoring.drafts import ToolTable
from epochfence.mcp_proxy.authoring.findings import ProbeRecorder
from epochfence.mcp_proxy.authoring.not_found_detection import NotFoundFormat, detect_not_found_format
from epochfence.mcp_proxy.authoring.server_state import ServerState, call_tool, describe_difference, read_state
from epochfence.mcp_proxy.authoring.trial_arguments import build_undo_only_if, iter_string_variants, vary_content
from epochfence.mcp_proxy.authoring.undo_guessing import UndoGuess
from epochfence.mcp_proxy.config import ToolConfig
from epochfence.mcp_proxy.fence import not_found_patterns, undo_plan
from epochfence.mcp_proxy.fence.not_found_patterns import build_message_pattern, looks_like_not_found
from epochfence.mcp_proxy.fence.server_errors import get_error_text, had_no_effect
from epochfence.mcp_proxy.fence.undo_plan import CallValues, NeedsPersonError, ToolRequest, get_undo_error, was_absent
from epochfence.mcp_proxy.json_paths import MISSING, fill_template, is_optional, iter_paths, parse_path, uses_root
from epochfence.mcp_proxy.transport.messages import ServerResponse
from epochfence.mcp_proxy.transport.session import Session
from epochfence.mcp_proxy.transport.tool_hints import CONTENT_PARAMETERS, ListedTool
from epochfence.stories.probe_report import ProbeCheck
from epochfence.text.toml_text import format_toml_lines

_MAX_LIST_VARIANTS = 4
_WRITE_BACK_KEYS = ("undo", "undo_arguments")
_UNDO_NEW_KEYS = ("undo_new", "undo_new_arguments")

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
        guess: UndoGuess | None,
        extra_reads: list[ToolRequest],
        ignored_tools: Collection[str],
        report_step: Callable[[str], None],
        recorder: ProbeRecorder | None = None,
    ) -> None:
        self._recorder = recorder or ProbeRecorder(tool_name, WrongUndoError)
        self._session = session
        self._tool_name = tool_name
        self._tools = tools
        self._candidate_readers = {name: tool for name, tool in tools.items() if name not in ignored_tools}
        self._extra_reads = extra_reads
        self._report_step = report_step
        self.slowest_read_s = 0.0
        """The longest duration of a `before` call."""
        self._configured_keys: ToolTable = config.model_dump(exclude_unset=True)
        self.guess = guess
        self.learned_keys: ToolTable = {} if guess is None else guess.as_table()
        self.is_effect_observed = False
        """Unless a read has shown the effect, the trial proves nothing."""
        self._was_written_back = False
        self._manual_undo_advice = f"Undo this call of {tool_name} yourself"

    @property
    def config(self) -> ToolConfig:
        """The config under test. The user's keys override learned ones."""
        return ToolConfig(**(self.learned_keys | self._configured_keys))

    def build_state_reads(self, arguments: Arguments) -> list[ToolRequest]:
        before = self._build_before_request(arguments)
        explicit_reads = self._extra_reads if before is None else [*self._extra_reads, before]
        return explicit_reads + server_state.build_state_reads(arguments, self._candidate_readers)

    def _build_before_request(self, arguments: Arguments) -> ToolRequest | None:
        table = self.learned_keys | self._configured_keys
        before_arguments = fill_template(table.get("before_arguments", {}), {"arguments": arguments})
        if "before" not in table or before_arguments is MISSING:
            return None
        return ToolRequest(table["before"], before_arguments)

    async def run(self, arguments: Arguments, make_call: MakeCall) -> None:
        """Test the undo. `make_call` sends the main call, with the user's arguments.

        Raises UsageError before anything has changed, and EpochfenceError if the undo is wrong.
        """
        if self.guess is not None:
            await self._learn_before_absent(self.guess, arguments)
            self._drop_lossy_write_back(self.guess)
        await self._validate_not_found_handling(arguments)
        values = await self._prepare_undo_values(arguments)
        if self.config.undo_new and not was_absent(self.config, values):
            await self._test_new_object(arguments)
        await self._run_scenarios(arguments, make_call)
        if self.guess is not None:
            self._restrict_to_tested_cases(self.guess, arguments)

    def _restrict_to_tested_cases(self, guess: UndoGuess, arguments: Arguments) -> None:
        """Narrow a guessed undo to what the trial has shown. Other calls will go to an operator instead."""
        if uses_root(guess.arguments, "before") and not self._was_written_back:
            self._drop_learned_keys(_WRITE_BACK_KEYS)
        if "undo" in self.learned_keys:
            self._learn_undo_covers(arguments)
        if conditions := build_undo_only_if(self._tools[self._tool_name], arguments, self.config):
            self.learned_keys["undo_only_if"] = conditions

    def _find_undo_paths(self, root: str) -> list[str]:
        return [path for path in iter_paths(self.config.undo_arguments) if uses_root(path, root)]

    def _drop_lossy_write_back(self, guess: UndoGuess) -> None:
        """Writing an old value back may lose its expiry, say. Drop such an undo. Raises UsageError if none is left."""
        if not is_write_back(self._tool_name, guess.tool, guess.arguments):
            return
        lost_option = find_unrestored_option(self._tools[self._tool_name], guess.arguments or {}, self._tools)
        if lost_option is None:
            return
        reason = f"a write-back would lose what {lost_option!r} has set for the old value"
        if "undo_new" not in self.learned_keys:
            raise UsageError(f"{reason}, so it cannot undo {self._tool_name}. The probe changed nothing")
        self._report_step(f"{reason}, so only the undo of a new thing is tried")
        self._drop_learned_keys(_WRITE_BACK_KEYS)

    def _learn_undo_covers(self, arguments: Arguments) -> None:
        """Restrict the undo to calls whose arguments were all tested or are forwarded to it."""
        covered = {name for name, value in arguments.items() if value is not None and value is not False}
        covered |= {parse_path(path)[1] for path in self._find_undo_paths("arguments")}
        parameters = self._tools[self._tool_name].parameters
        if not covered.issuperset(parameters):
            self.learned_keys["undo_covers"] = [name for name in parameters if name in covered]

    # ---- preparation and safety checks -------------------------------------------------------------------------------

    async def _detect_not_found_format(self, arguments: Arguments) -> NotFoundFormat | None:
        read_request = self._build_before_request(arguments)
        return None if read_request is None else await detect_not_found_format(self._session, read_request)

    async def _validate_not_found_handling(self, arguments: Arguments) -> None:
        """Raise WrongUndoError if the undo would write the server's "not found" back as the old value.

        Comparing states cannot catch this, because a stored "not found" looks the same as a real one.
        """
        if not uses_root(self.config.undo_arguments, "before"):
            return
        not_found = await self._detect_not_found_format(arguments)
        if not_found is None:
            return
        for sample in not_found.samples:
            values = sample | {"arguments": arguments}
            if not was_absent(self.config, values) and self._can_undo(values):
                line = format_toml_lines({"before_absent": not_found.pattern})[0]
                raise WrongUndoError(
                    "the undo is WRONG for an object that does not exist: it would store the server's notice as the "
                    f"value. The probe changed nothing. Add {line}"
                )

    def _can_undo(self, values: CallValues) -> bool:
        with suppress(NeedsPersonError):
            return undo_plan.build_undo_request(self.config, values) is not None
        return False

    async def _learn_before_absent(self, guess: UndoGuess, arguments: Arguments) -> None:
        """Without `before_absent`, a new object looks like an existing one. Keep what is safe, or raise UsageError."""
        if (not_found := await self._detect_not_found_format(arguments)) is not None:
            self.learned_keys["before_absent"] = not_found.pattern
        elif uses_root(guess.arguments, "before"):  # restoring an old value still works
            self._drop_learned_keys(_UNDO_NEW_KEYS)
        elif guess.tool == self._tool_name:
            raise UsageError(f"no tool shows whether {guess.tool} overwrites something, so the probe proves nothing")
        else:  # a pair like create and delete: skip the read, and undo only after a successful result
            self.learned_keys = guess._replace(before=None).as_table()

    def _drop_learned_keys(self, keys: Collection[str]) -> None:
        self.learned_keys = {key: value for key, value in self.learned_keys.items() if key not in keys}

    async def _prepare_undo_values(self, arguments: Arguments) -> CallValues:
        """Return the arguments and old state. Raises UsageError if they would not suffice to undo the call."""
        config = self.config
        advice = "so the probe could not undo this call. It changed nothing"
        values = await self._fetch_pre_call_values(arguments)
        try:
            _, template = undo_plan.select_undo(config, values)
        except NeedsPersonError as error:
            suggestion = "one that exists" if config.undo else "one that does not exist"
            raise UsageError(f"{error}, {advice}. Probe another object: {suggestion}") from None
        for path in iter_paths(template):
            is_known_before_call = parse_path(path)[0] not in ("result", "item")  # `$.item` is a loop variable
            if is_known_before_call and not is_optional(path) and fill_template(path, values) is MISSING:
                raise UsageError(f"{path} has no value, {advice}")
        for key, name in find_dropped_options(self._tools[self._tool_name], config, self._tools):
            if name in arguments:
                raise UsageError(f"`{key}_arguments` does not pass {name!r} on, {advice}")
        return values

    async def _fetch_pre_call_values(self, arguments: Arguments) -> CallValues:
        started_s = time.monotonic()
        values = await undo_plan.fetch_pre_call_values(self._session, self.config, arguments)
        self.slowest_read_s = max(self.slowest_read_s, time.monotonic() - started_s)
        return values

    def _require_only_new_objects(self, values: CallValues, old_state: ServerState, new_state: ServerState) -> None:
        """Raise WrongUndoError if an undo built from the result would remove a pre-existing object."""
        if not self._find_undo_paths("result") or not self._can_undo(values):
            return
        request = self._build_undo_request(values)
        templates = self.config.undo_arguments
        result_values = [request.arguments[name] for name in templates if uses_root(templates[name], "result")]
        argument_values = server_state.collect_scalars(values["arguments"])
        for value in server_state.collect_scalars(result_values):
            if server_state.is_preexisting_id(value, argument_values, old_state, new_state):
                advice = "The call changed nothing" if new_state == old_state else self._manual_undo_advice
                raise WrongUndoError(
                    f"the undo is WRONG: {request.tool} would get {value!r}, which existed before the call. "
                    f"It was not sent. {advice}"
                )

    def _require_safe_start(self, state: ServerState, values: CallValues) -> None:
        """Raise if no read can verify a guess, or if the undo would remove a pre-existing object."""
        if self.guess is not None and not state:
            raise EpochfenceError(
                f"no tool is known that reads what {self._tool_name} changes, so the probe has proved nothing. "
                "It changed nothing. Name such a tool with --read"
            )
        if not self._undo_uses_only_arguments or not self._tools[self._tool_name].has_create_verb:
            return
        undo_arguments = fill_template(self.config.undo_arguments, values)
        if undo_arguments is not MISSING and server_state.is_listed_in(state, undo_arguments):
            raise UsageError(f"this object seems to exist, and {self.config.undo} would remove it. Name a new one")

    @property
    def _undo_uses_only_arguments(self) -> bool:
        return self.config.before is None and not uses_root(self.config.undo_arguments, "result")

    # ---- scenarios ---------------------------------------------------------------------------------------------------

    async def _call_tool(self, arguments: Arguments) -> ServerResponse:
        self._recorder.results.calls += 1
        return await call_tool(self._session, ToolRequest(self._tool_name, arguments))

    async def _test_new_object(self, arguments: Arguments) -> None:
        """Test with a random name first, so that a wrong undo cannot damage the user's existing object."""
        paths = map(parse_path, iter_paths(self.config.before_arguments))
        id_parameters = [segments[1] for segments in paths if len(segments) > 1]
        new_arguments = not_found_patterns.randomize_identifier(arguments, id_parameters)
        with suppress(RefusedCallError, UsageError):
            if new_arguments is not None:
                self._report_step("tries a thing that does not exist")
                await self._run_scenarios(new_arguments, self._call_tool)
                return
        self._report_step("could not make a new thing")
        self._drop_learned_keys(_UNDO_NEW_KEYS)

    async def _run_scenarios(self, arguments: Arguments, make_call: MakeCall) -> None:
        """Call the tool, call it again now that the object exists, and undo both calls."""
        values = await self._prepare_undo_values(arguments)
        reads, old_state = await server_state.read_stable_state(self._session, self.build_state_reads(arguments))
        self._require_safe_start(old_state, values)
        response = await make_call(arguments)
        new_state = await read_state(self._session, reads)
        if (error := get_error_text(response)) is not None:
            raise self._build_call_error(error, effect=describe_difference(old_state, new_state))
        values["result"] = response.result
        self._require_only_new_objects(values, old_state, new_state)
        self._learn_success_pattern(arguments, response)
        has_changed = new_state != old_state
        if has_changed:
            self.is_effect_observed = True
        elif self._undo_uses_only_arguments:
            self._require_not_listed(values, old_state)
        try:
            await self._correct_old_value_path(arguments, values)
            if has_changed:
                with self._recorder.checking(ProbeCheck.UNDO_SPARES_EQUAL_CALL):
                    await self._test_existing_object(arguments, values, reads, new_state)
        finally:
            is_already_undone = has_changed and await read_state(self._session, reads) == old_state
            if not is_already_undone:
                await self._clean_up(values, reads, old_state)

    def _learn_success_pattern(self, arguments: Arguments, response: ServerResponse) -> None:
        """If the guessed undo may run only after a success, learn the regex that recognizes one."""
        if "needs_answer" in self.learned_keys:
            text = server_state.get_response_text(response)
            self.learned_keys["needs_answer"] = server_state.build_success_pattern(text, arguments)

    def _require_not_listed(self, values: CallValues, old_state: ServerState) -> None:
        """Creating an existing directory may succeed and change nothing. The undo would then delete the user's own."""
        if server_state.is_listed_in(old_state, self._build_undo_request(values).arguments):
            reason = f"{self._tool_name} changed nothing that a tool reads"
            raise EpochfenceError(f"{reason}, so it is not undone. Nothing is proved")

    def _build_call_error(self, error: str, effect: str | None) -> EpochfenceError:
        failure = f"{self._tool_name} fails with these arguments: {error}"
        if effect:
            return WrongUndoError(f"{failure}. The error came after an effect: {effect}")
        return RefusedCallError(failure)

    async def _test_existing_object(
        self, arguments: Arguments, values: CallValues, reads: list[ToolRequest], expected_state: ServerState
    ) -> None:
        """Check that undoing further calls leaves the first call's object intact."""
        self._report_step("tries a thing that exists")
        varied_arguments = vary_content(arguments)
        await self._call_and_undo(varied_arguments, reads, expected_state)
        if not uses_root(self.config.undo_arguments, "result"):
            return
        # For an identical call, a server may return the existing object, which the undo would then delete.
        if varied_arguments != arguments:
            await self._call_and_undo(arguments, reads, expected_state)
        result_values = [fill_template(path, values) for path in self._find_undo_paths("result")]
        if any(isinstance(value, list) for value in result_values):
            await self._test_other_item(arguments, reads, expected_state)

    async def _test_other_item(self, arguments: Arguments, reads: list[ToolRequest], expected: ServerState) -> None:
        self._report_step("tries another item, because the list in the answer may also have the old ones")
        successes = 0
        for variant in list(iter_string_variants(arguments))[-_MAX_LIST_VARIANTS:]:
            successes += await self._call_and_undo(variant, reads, expected)
        if not successes:
            reason = f"{self._tool_name} takes no other item"
            raise EpochfenceError(f"{reason}, so the probe has proved nothing about its list")

    async def _call_and_undo(self, arguments: Arguments, reads: list[ToolRequest], expected_state: ServerState) -> bool:
        """Return whether the call succeeded and was undone. Raises WrongUndoError if the state is not restored."""
        values = await self._fetch_pre_call_values(arguments)
        response = await self._call_tool(arguments)
        if get_error_text(response) is None:
            values["result"] = response.result
            await self._correct_old_value_path(values["arguments"], values)
        if had_no_effect(response, self.config, arguments=arguments):
            self._report_step("the server refuses, so no undo runs")
        else:
            try:
                await self._undo(values)
            except NeedsPersonError as error:
                self._report_step(f"a person would be asked: {error}")
                return False
        if (diff := describe_difference(expected_state, await read_state(self._session, reads))) is not None:
            raise WrongUndoError(
                f"the undo is WRONG for an object that existed before the call: {diff}. See also --ignore"
            )
        return get_error_text(response) is None

    async def _clean_up(self, values: CallValues, reads: list[ToolRequest], expected_state: ServerState) -> None:
        """Undo the first call. Raises WrongUndoError unless `expected_state` is restored."""
        self._report_step("cleans up")
        try:
            await self._undo(values)
        except NeedsPersonError as error:
            raise WrongUndoError(f"{error}. {self._manual_undo_advice}") from None
        if self.guess is not None and self.config.undo_new and was_absent(self.config, values):
            await self._learn_already_deleted_error(values)
        if (state_diff := describe_difference(expected_state, await read_state(self._session, reads))) is not None:
            raise WrongUndoError(format_not_restored(state_diff))

    async def _learn_already_deleted_error(self, values: CallValues) -> None:
        """The proxy repeats an undo in case the call lands late, and must not take this error for a failure."""
        second_undo = self._build_undo_request(values)
        failure = get_undo_error(self.config, await call_tool(self._session, second_undo))
        if failure and looks_like_not_found(failure):
            self.learned_keys["absent"] = build_message_pattern(failure, second_undo.arguments)

    def _build_undo_request(self, values: CallValues) -> ToolRequest:
        """Return the undo request, or an empty placeholder if the call created nothing."""
        return undo_plan.build_undo_request(self.config, values) or ToolRequest("", {})

    async def _undo(self, values: CallValues) -> None:
        """Send the undo, if one is needed. Raises NeedsPersonError or WrongUndoError."""
        request = undo_plan.build_undo_request(self.config, values)
        if request is not None:
            if (failure := get_undo_error(self.config, await call_tool(self._session, request))) is not None:
                raise WrongUndoError(f"{request.tool} failed: {failure}. {self._manual_undo_advice}")
            self._was_written_back = self._was_written_back or not was_absent(self.config, values)

    async def _correct_old_value_path(self, arguments: Arguments, values: CallValues) -> None:
        """Read back the value just written, and check that the write-back's template extracts exactly that value.

        Otherwise the undo would also store surrounding text, such as "Value: ".
        """
        read_request = self._build_before_request(arguments)
        template = dict(self.config.undo_arguments)
        if read_request is None or self.config.undo != self._tool_name:
            return
        current_values = undo_plan.parse_before_response(await call_tool(self._session, read_request))
        read_result = current_values.get("before", {})
        for name in template:
            is_written_back = name in CONTENT_PARAMETERS and name in arguments and uses_root(template[name], "before")
            if not is_written_back or fill_template(template[name], current_values) == arguments[name]:
                continue
            source = server_state.find_extraction_template(arguments[name], read_result, read_request.arguments)
            if source is not None:
                self._correct_guess_or_raise(template | {name: source})
            elif self.guess is not None and was_absent(self.config, values):
                # No path yields the value. The object is new, so the cleanup does not need the write-back.
                self._drop_learned_keys(_WRITE_BACK_KEYS)

    def _correct_guess_or_raise(self, undo_arguments: Arguments) -> None:
        if self.guess is not None:
            self.learned_keys["undo_arguments"] = undo_arguments
            return
        self._configured_keys["undo_arguments"] = undo_arguments  # so that the cleanup restores the right value
        line = format_toml_lines({"undo_arguments": undo_arguments})[0]
        raise WrongUndoError(f"the undo is WRONG: it would store more than the old value. Write {line}")
