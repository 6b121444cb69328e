"""Tests an undo on a real MCP server for `mcp probe`, by comparing the state before the call and after the undo.

Most harmful undos work in the simple case: `delete_file` undoes `write_file` only if the file was new. So the trial
covers both a new object and an existing one, which it gets by calling the tool twice.

The config's `before` tool reads the old state. If its response matches `before_absent`, the object is new and
`undo_new` removes it. Otherwise `undo` runs, often as a *write-back* of the old value. For a guessed undo, the trial
also learns the keys that schemas cannot reveal, such as the server's not-found message and the old value's JSON path.
"""

import secrets
import time
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from epochfence.errors import EpochfenceError, UsageError
from epochfence.mcp_proxy.authoring import server_state
from epochfence.mcp_proxy.authoring.config_mistakes import dropped_options, is_write_back, lost_by_write_back
from epochfence.mcp_proxy.authoring.drafts import Table
from epochfence.mcp_proxy.authoring.findings import ProbeRecorder
from epochfence.mcp_proxy.authoring.server_state import ServerState, answer_to, difference, read_state, words_in
from epochfence.mcp_proxy.authoring.undo_guessing import UndoGuess
from epochfence.mcp_proxy.config import ToolConfig
from epochfence.mcp_proxy.fence.server_errors import error_of, had_no_effect
from epochfence.mcp_proxy.fence.server_wording import pattern_for, with_another_name
from epochfence.mcp_proxy.fence.undo_plan import (
    NeedsPersonError,
    ToolRequest,
    Values,
    failure_of_undo,
    read_values,
    says_nothing_is_there,
    undo_for,
    undo_request,
    values_before,
    was_absent,
)
from epochfence.mcp_proxy.json_paths import MISSING, fill, is_optional, paths_in, steps_of, uses
from epochfence.mcp_proxy.transport.messages import ServerAnswer
from epochfence.mcp_proxy.transport.session import Session
from epochfence.mcp_proxy.transport.tool_hints import BODIES, ListedTool
from epochfence.stories.probe_report import ProbeCheck
from epochfence.text.toml_text import key_lines

_MODES = ("action", "method", "mode", "op", "operation")
"""Parameters that select a tool's behavior, even if their schema has no `enum`."""
_VARIANTS = 4

Arguments = dict[str, Any]
MakeCall = Callable[[Arguments], Awaitable[ServerAnswer]]


class _Absence(NamedTuple):
    """A regex for the server's not-found responses, and the samples that it was derived from."""

    pattern: str
    answers: list[Values]


class WrongUndoError(EpochfenceError):
    """The undo has failed, or has not restored the state."""


def not_restored(left: str) -> str:
    return f"the undo has NOT RESTORED the state: {left}. Restore it yourself, or use --ignore if this does not matter"


class RefusedCallError(EpochfenceError):
    """The tool under test returned an error."""


class Trial:
    """Tests one tool's undo.

    - `guess`: the undo to test if `config` has none.
    - `extra_reads`: additional requests that read the state (`--read`).
    - `ignored_tools`: read tools to skip (`--ignore`).
    """

    def __init__(
        self,
        session: Session,
        name: str,
        tools: Mapping[str, ListedTool],
        fenced: ToolConfig,
        guess: UndoGuess | None,
        asked: list[ToolRequest],
        ignored: Collection[str],
        tell: Callable[[str], None],
        recorder: ProbeRecorder | None = None,
    ) -> None:
        self._recorder = recorder or ProbeRecorder(name, WrongUndoError)
        self._session = session
        self._name = name
        self._tools = tools
        self._readers = {other: tool for other, tool in tools.items() if other not in ignored}
        self._asked = asked
        self._tell = tell
        self.slowest_reading_s = 0.0
        """The longest duration of a `before` call."""
        self._configured: Table = fenced.model_dump(exclude_unset=True)
        self.guess = guess
        self.learned: Table = {} if guess is None else guess.as_table()
        self.is_seen = False
        """Unless a read has shown the effect, the trial proves nothing."""
        self._was_written_back = False

    @property
    def fenced(self) -> ToolConfig:
        """The config under test. The user's keys override learned ones."""
        return ToolConfig(**(self.learned | self._configured))

    def readings_for(self, arguments: Arguments) -> list[ToolRequest]:
        before = self._before_request(arguments)
        return [*self._asked, *filter(None, [before]), *server_state.readings_for(arguments, self._readers)]

    def _before_request(self, arguments: Arguments) -> ToolRequest | None:
        table = self.learned | self._configured
        before_arguments = fill(table.get("before_arguments", {}), {"arguments": arguments})
        if "before" not in table or before_arguments is MISSING:
            return None
        return ToolRequest(table["before"], before_arguments)

    async def run(self, arguments: Arguments, call: MakeCall) -> None:
        """Test the undo. `make_call` sends the main call, with the user's arguments.

        Raises UsageError before anything has changed, and EpochfenceError if the undo is wrong.
        """
        if self.guess is not None:
            await self._learn_absence(self.guess, arguments)
            self._leave_out_a_lossy_write_back(self.guess)
        await self._require_no_notice_as_value(arguments)
        values = await self._values_for_undo(arguments)
        if self.fenced.undo_new and not was_absent(self.fenced, values):
            await self._try_another_name(arguments)
        await self._try(arguments, call)
        # Keep only as much of a guess as was actually tested.
        if self.guess is not None and uses(self.guess.arguments, "before") and not self._was_written_back:
            self._forget("undo", "undo_arguments")
        if self.guess is not None and "undo" in self.learned:
            self._learn_undo_covers(arguments)
        if self.guess is not None and (switches := _switches_of(self._tools[self._name], arguments, self.fenced)):
            self.learned["undo_only_if"] = switches

    def _leave_out_a_lossy_write_back(self, guess: UndoGuess) -> None:
        """Discard a write-back that would lose state, such as an expiry. Raises UsageError if no undo remains."""
        if not is_write_back(self._name, guess.tool, guess.arguments):
            return
        lost = lost_by_write_back(self._tools[self._name], guess.arguments or {}, self._tools)
        if lost is None:
            return
        why = f"a write-back would lose what {lost!r} has set for the old value"
        if "undo_new" not in self.learned:
            raise UsageError(f"{why}, so it is no undo of {self._name}. The probe changed nothing")
        self._tell(f"{why}, so only the undo of a new thing is tried")
        self._forget("undo", "undo_arguments")

    def _learn_undo_covers(self, arguments: Arguments) -> None:
        """Restrict the undo to calls whose arguments were all tested or are forwarded to it."""
        tried = {name for name, value in arguments.items() if value is not None and value is not False}
        tried |= {steps_of(path)[1] for path in paths_in(self.fenced.undo_arguments) if uses(path, "arguments")}
        parameters = self._tools[self._name].parameters
        if not tried.issuperset(parameters):
            self.learned["undo_covers"] = [name for name in parameters if name in tried]

    # ---- preparation and safety checks -------------------------------------------------------------------------------

    async def _absence(self, arguments: Arguments) -> _Absence | None:
        """Learn how the `before` tool reports a nonexistent object. Return None if that is inconclusive.

        Each argument is randomized in turn, because a missing file and a missing sheet produce different messages. A
        pattern is accepted only if two random names both produce it.
        """
        reading = self._before_request(arguments)
        if reading is None:
            return None
        answers_by_pattern = {}
        for name in reading.arguments:
            first = await self._read_made_up(reading, name)
            second = await self._read_made_up(reading, name)
            if first is not None and second is not None and first.pattern == second.pattern:
                answers_by_pattern[first.pattern] = first.answers[0]
        if not answers_by_pattern:
            return None
        return _Absence("|".join(answers_by_pattern), list(answers_by_pattern.values()))

    async def _read_made_up(self, reading: ToolRequest, name: str) -> _Absence | None:
        """Read with a random value for argument `name`. Return None unless the response can mean "not found".

        Errors have many causes, so one is accepted only if its text resembles a not-found message.
        """
        made_up = with_another_name(reading.arguments, [name])
        if made_up is None:
            return None
        answer = await answer_to(self._session, ToolRequest(reading.tool, made_up))
        text = words_in(answer)
        if error_of(answer) is not None:
            # The next sentence often lists the existing objects, and so varies.
            text = text.partition(". ")[0]
        is_error = error_of(answer) is not None or text.lower().startswith("error")
        if not text.strip() or (is_error and not says_nothing_is_there(text)):
            return None
        return _Absence(pattern_for(text, made_up, any_number=False), [read_values(answer)])

    async def _require_no_notice_as_value(self, arguments: Arguments) -> None:
        """Raise WrongUndoError if the undo would write the server's "not found" back as the old value.

        Comparing states cannot catch this, because a stored "not found" looks the same as a real one.
        """
        if not uses(self.fenced.undo_arguments, "before"):
            return
        absence = await self._absence(arguments)
        if absence is None:
            return
        for answer in absence.answers:
            values = answer | {"arguments": arguments}
            if not was_absent(self.fenced, values) and self._has_an_undo(values):
                line = key_lines({"before_absent": absence.pattern})[0]
                raise WrongUndoError(
                    "the undo is WRONG for a thing that does not exist: it would store the server's notice as the "
                    f"value. The probe changed nothing. Add {line}"
                )

    def _has_an_undo(self, values: Values) -> bool:
        with suppress(NeedsPersonError):
            return undo_request(self.fenced, values) is not None
        return False

    async def _learn_absence(self, guess: UndoGuess, arguments: Arguments) -> None:
        """Learn `before_absent` for a guessed undo or, failing that, drop the keys that depend on it.

        Raises UsageError if the guess is unsafe without it.
        """
        if (absence := await self._absence(arguments)) is not None:
            self.learned["before_absent"] = absence.pattern
        elif uses(guess.arguments, "before"):
            self._forget("undo_new", "undo_new_arguments")
        elif guess.tool == self._name:
            raise UsageError(f"no tool shows whether {self._name} overwrites something, so the probe proves nothing")
        else:
            self.learned = guess._replace(before=None).as_table()

    def _forget(self, *keys: str) -> None:
        self.learned = {key: value for key, value in self.learned.items() if key not in keys}

    async def _values_for_undo(self, arguments: Arguments) -> Values:
        """Return the arguments and old state. Raises UsageError if they would not suffice to undo the call."""
        table = self.fenced
        advice = "so the probe could not undo this call. It changed nothing"
        values = await self._values_before(arguments)
        try:
            _, template = undo_for(table, values)
        except NeedsPersonError as error:
            other = "one that exists" if table.undo else "one that does not exist"
            raise UsageError(f"{error}, {advice}. Name another thing: {other}") from None
        for path in paths_in(template):
            if steps_of(path)[0] not in ("result", "item") and not is_optional(path) and fill(path, values) is MISSING:
                raise UsageError(f"{path} has no value, {advice}")
        for key, name in dropped_options(self._tools[self._name], table, self._tools):
            if name in arguments:
                raise UsageError(f"`{key}_arguments` does not pass {name!r} on, {advice}")
        return values

    async def _values_before(self, arguments: Arguments) -> Values:
        began_s = time.monotonic()
        values = await values_before(self._session, self.fenced, arguments)
        self.slowest_reading_s = max(self.slowest_reading_s, time.monotonic() - began_s)
        return values

    def _require_only_new_things(self, values: Values, before: ServerState, after: ServerState) -> None:
        """Raise WrongUndoError if an undo built from the result would remove a pre-existing object."""
        paths = [path for path in paths_in(self.fenced.undo_arguments) if uses(path, "result")]
        if not paths or not self._has_an_undo(values):
            return
        request = self._undo_request(values)
        from_answer = [
            request.arguments[name] for name, template in self.fenced.undo_arguments.items() if uses(template, "result")
        ]
        given = server_state.single_values(values["arguments"])
        for value in server_state.single_values(from_answer):
            if server_state.names_an_old_thing(value, given, before, after):
                advice = "The call changed nothing" if after == before else f"Undo this call of {self._name} yourself"
                raise WrongUndoError(
                    f"the undo is WRONG: {request.tool} would get {value!r}, which a reading showed before. "
                    f"It was not sent. {advice}"
                )

    def _require_a_safe_start(self, state: ServerState, values: Values) -> None:
        """Raise if no read can verify a guess, or if the undo would remove a pre-existing object."""
        if self.guess is not None and not state:
            raise EpochfenceError(
                f"no tool is known that reads what {self._name} changes, so the probe has proved nothing. "
                "It changed nothing. Name such a tool with --read"
            )
        undo_arguments: Any = fill(self.fenced.undo_arguments, values) if self._is_from_arguments else MISSING
        if (
            undo_arguments is not MISSING
            and self._tools[self._name].makes_something
            and server_state.is_named_in(state, undo_arguments)
        ):
            raise UsageError(f"this thing seems to exist, and {self.fenced.undo} would remove it. Name a new one")

    @property
    def _is_from_arguments(self) -> bool:
        return self.fenced.before is None and not uses(self.fenced.undo_arguments, "result")

    # ---- scenarios ---------------------------------------------------------------------------------------------------

    async def _call(self, arguments: Arguments) -> ServerAnswer:
        self._recorder.results.calls += 1
        return await answer_to(self._session, ToolRequest(self._name, arguments))

    async def _try_another_name(self, arguments: Arguments) -> None:
        """Test with a random name first, so that a wrong undo cannot damage the user's existing object."""
        names = [steps_of(path)[1] for path in paths_in(self.fenced.before_arguments) if steps_of(path)[1:]]
        other = with_another_name(arguments, names)
        with suppress(RefusedCallError, UsageError):
            if other is not None:
                self._tell("tries a thing that does not exist")
                await self._try(other, self._call)
                return
        self._tell("could not make a new thing")
        self._forget("undo_new", "undo_new_arguments")

    async def _try(self, arguments: Arguments, call: MakeCall) -> None:
        """Call the tool, call it again now that the object exists, and undo both calls."""
        values = await self._values_for_undo(arguments)
        state_readings, state_before = await server_state.steady(self._session, self.readings_for(arguments))
        self._require_a_safe_start(state_before, values)
        answer = await call(arguments)
        state_after = await read_state(self._session, state_readings)
        if (error := error_of(answer)) is not None:
            effect = difference(state_before, state_after)
            failure = f"{self._name} fails with these arguments: {error}"
            if effect:
                raise WrongUndoError(f"{failure}. The error came after an effect: {effect}")
            raise RefusedCallError(failure)
        values["result"] = answer.result
        self._require_only_new_things(values, state_before, state_after)
        if "needs_answer" in self.learned:
            self.learned["needs_answer"] = server_state.pattern_for_success(words_in(answer), arguments)
        if (
            state_after == state_before
            and self._is_from_arguments
            and server_state.is_named_in(state_before, self._undo_request(values).arguments)
        ):
            raise EpochfenceError(
                f"{self._name} changed nothing that a tool reads, so it is not undone. Nothing is proved"
            )
        self.is_seen = self.is_seen or state_after != state_before
        try:
            await self._find_old_value(arguments, values)
            if state_after != state_before:
                with self._recorder.checking(ProbeCheck.UNDO_SPARES_EQUAL_CALL):
                    await self._try_beside(arguments, values, state_readings, state_after)
        finally:
            # Skip the cleanup only if the effect was visible and another undo has already removed it.
            if state_after == state_before or await read_state(self._session, state_readings) != state_before:
                await self._clean_up(values, state_readings, state_before)

    async def _try_beside(
        self, arguments: Arguments, values: Values, state_readings: list[ToolRequest], state: ServerState
    ) -> None:
        """Check that undoing further calls leaves the first call's object intact."""
        self._tell("tries a thing that exists")
        other_content = _with_other_content(arguments)
        await self._try_again(other_content, state_readings, state)
        if not uses(self.fenced.undo_arguments, "result"):
            return
        # For an identical call, a server may return the existing object, which the undo would then delete.
        if other_content != arguments:
            await self._try_again(arguments, state_readings, state)
        lists = [fill(path, values) for path in paths_in(self.fenced.undo_arguments) if uses(path, "result")]
        if not any(isinstance(value, list) for value in lists):
            return
        self._tell("tries another item, because the list in the answer may also have the old ones")
        successes = 0
        for variant in list(_with_one_other_text(arguments))[-_VARIANTS:]:
            successes += await self._try_again(variant, state_readings, state)
        if not successes:
            raise EpochfenceError(f"{self._name} takes no other item, so the probe has proved nothing about its list")

    async def _try_again(self, arguments: Arguments, state_readings: list[ToolRequest], state: ServerState) -> bool:
        """Return whether the call succeeded and was undone. Raises WrongUndoError if the state is not restored."""
        values = await self._values_before(arguments)
        answer = await self._call(arguments)
        if error_of(answer) is None:
            values["result"] = answer.result
            await self._find_old_value(values["arguments"], values)
        if had_no_effect(answer, self.fenced, arguments=arguments):
            self._tell("the server refuses, so no undo runs")
        else:
            try:
                await self._undo(values)
            except NeedsPersonError as error:
                self._tell(f"a person would be asked: {error}")
                return False
        if (remains := difference(state, await read_state(self._session, state_readings))) is not None:
            raise WrongUndoError(
                f"the undo is WRONG for a thing that existed before the call: {remains}. See also --ignore"
            )
        return error_of(answer) is None

    async def _clean_up(self, values: Values, state_readings: list[ToolRequest], state: ServerState) -> None:
        """Undo the first call. Raises WrongUndoError unless `expected_state` is restored.

        For a guess, also learn `absent`: the error that the undo returns when there is nothing to remove.
        """
        self._tell("cleans up")
        try:
            await self._undo(values)
        except NeedsPersonError as error:
            raise WrongUndoError(f"{error}. Undo this call of {self._name} yourself") from None
        if self.guess is not None and self.fenced.undo_new and was_absent(self.fenced, values):
            # The fence undoes a call without a result twice, so it must recognize the second undo's error.
            again = self._undo_request(values)
            failure = failure_of_undo(self.fenced, await answer_to(self._session, again))
            if failure and says_nothing_is_there(failure):
                self.learned["absent"] = pattern_for(failure, again.arguments)
        if (remains := difference(state, await read_state(self._session, state_readings))) is not None:
            raise WrongUndoError(not_restored(remains))

    def _undo_request(self, values: Values) -> ToolRequest:
        """Return the undo request, or an empty placeholder if the call created nothing."""
        return undo_request(self.fenced, values) or ToolRequest("", {})

    async def _undo(self, values: Values) -> None:
        """Send the undo, if one is needed. Raises NeedsPersonError or WrongUndoError."""
        request = undo_request(self.fenced, values)
        if request is not None:
            if (failure := failure_of_undo(self.fenced, await answer_to(self._session, request))) is not None:
                raise WrongUndoError(f"{request.tool} failed: {failure}. Undo this call of {self._name} yourself")
            self._was_written_back = self._was_written_back or not was_absent(self.fenced, values)

    async def _find_old_value(self, arguments: Arguments, values: Values) -> None:
        """Read back the value just written, and check that the write-back's template extracts exactly that value.

        Otherwise the undo would also store surrounding text, such as "Value: ". A guessed template is corrected, and a
        configured one raises WrongUndoError.
        """
        reading = self._before_request(arguments)
        template = dict(self.fenced.undo_arguments)
        if reading is None or self.fenced.undo != self._name:
            return
        read_now = read_values(await answer_to(self._session, reading))
        contents = [
            name for name in template if name in BODIES and name in arguments and uses(template[name], "before")
        ]
        for name in (name for name in contents if fill(template[name], read_now) != arguments[name]):
            source = server_state.place_of_value(arguments[name], read_now.get("before", {}), reading.arguments)
            if source is not None and self.guess is not None:
                self.learned["undo_arguments"] = template | {name: source}
            elif source is not None:
                # Correct it anyway, so that the cleanup restores the right value.
                self._configured["undo_arguments"] = template | {name: source}
                line = key_lines({"undo_arguments": template | {name: source}})[0]
                raise WrongUndoError(f"the undo is WRONG: it would store more than the old value. Write {line}")
            elif self.guess is not None and was_absent(self.fenced, values):
                self._forget("undo", "undo_arguments")


def _with_other_content(arguments: Arguments) -> Arguments:
    """Extend non-JSON content arguments with characters that some servers escape in their responses."""
    return {
        name: f'{value}\n"é" \\ 2' if name in BODIES and isinstance(value, str) and value[:1] not in "{[" else value
        for name, value in arguments.items()
    }


def _with_one_other_text(value: Any) -> Iterator[Any]:
    """Yield copies of a JSON value, each with a random suffix on one string. Lists keep only their first item."""
    if isinstance(value, str):
        yield f"{value}probe{secrets.token_hex(3)}"
    elif isinstance(value, list) and value:
        for variant in _with_one_other_text(value[0]):
            yield [variant]
    elif isinstance(value, dict):
        for name, part in value.items():
            for variant in _with_one_other_text(part):
                yield value | {name: variant}


def _switches_of(tool: ListedTool, arguments: Arguments, table: ToolConfig) -> dict[str, Any]:
    """Pin each boolean or enum parameter to the value that was tested.

    Parameters such as `mode` or `overwrite` change what a tool does, so the proof holds only for that value, unless the
    parameter is forwarded to the undo.
    """
    passed = {steps_of(path)[1:2] for path in paths_in(table.templates) if uses(path, "arguments")}
    switches = {}
    for name, schema in tool.parameters.items():
        choices = [choice for choice in (schema, *schema.get("anyOf", [])) if isinstance(choice, dict)]
        is_boolean = any(choice.get("type") == "boolean" for choice in choices)
        is_choice = name in _MODES or any("enum" in choice or "$ref" in choice for choice in choices)
        if (name,) in passed or not (is_boolean or is_choice):
            continue
        default = schema.get("default")
        if default is None and is_boolean:
            default = False
        tried = arguments.get(name, default)
        if isinstance(tried, str | int):
            may_be_left_out = tried == default and name not in tool.takes.get("required", [])
            key = f"{name}?" if may_be_left_out else name
            switches[key] = tried
    return switches
