"""Checks the events that your adapter may send, in any order, against the fold.

    story = Trace("refund").call("7", tool="refund").timeout().success(epoch=1).compensated(epoch=2)
    assert story.fenced.holds
    assert not story.check("no-fence").holds

A trace has the same events as a file for `epochfence simulate --trace-file`. It can be written to such a file and read
from one.
"""

import json
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from epochfence.errors import UsageError, must_be
from epochfence.protocol.admission import Parameters
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import ToolCall
from epochfence.protocol.vocabulary import Cause, Orphans, Outcome, Policy
from epochfence.simulation.controls import Control, control_named
from epochfence.simulation.simulate import TraceResult, report, simulate
from epochfence.simulation.traces import NamedTrace, from_chunks
from epochfence.wire.jsonl import LineError, read_event, to_json


@dataclass(frozen=True, slots=True)
class Checked:
    """The result of `epochfence simulate` for a trace."""

    run: TraceResult

    @property
    def holds(self) -> bool:
        """Whether every property holds: `PROPERTY OK`."""
        return not self.run.failures

    @property
    def failures(self) -> tuple[str, ...]:
        """The broken properties, in a sentence each."""
        return tuple(map(str, self.run.failures))

    @property
    def decisions(self) -> tuple[Decision, ...]:
        """The decision for each line."""
        return self.run.decisions

    @property
    def last_writer_is_broken(self) -> bool:
        """Whether a planner without epochs made a ghost write."""
        return self.run.naive_broken

    def __str__(self) -> str:
        return "\n".join(report(self.run))


@dataclass(frozen=True, slots=True)
class Trace:
    """The events of one or more calls, in the order of arrival. Each method returns a longer trace.

    Without `call_id` an event belongs to the newest `call`. Without `execution_id` each answer has an execution of its
    own; give the same id twice for a repeated delivery. Raises UsageError for values that no event can have.

    Example:

        from epochfence.testing import Trace

        checked = Trace("late").call("7", tool="reserve").timeout(1).compensated(2).success(1).check()
        assert checked.decisions[-1].reason == "STALE_EPOCH"
        assert checked.holds and checked.last_writer_is_broken
    """

    name: str
    lines: tuple[bytes, ...] = ()
    """Without line feeds."""

    # ---- the planner --------------------------------------------------------------------------------------------

    def call(
        self,
        call_id: str,
        *,
        tool: str,
        arguments: str | bytes | None = None,
        timeout_ms: int = 1000,
        idempotency_key: str = "",
        policy: Policy = Policy.COMPENSATE,
        orphans: Orphans = Orphans.REPORT,
        max_epochs: int = 8,
    ) -> "Trace":
        """A ToolCall: it opens epoch 1."""
        more = {"tool": tool, "arguments": _body(arguments), "timeout_ms": timeout_ms}
        more |= {"idempotency_key": idempotency_key, "policy": policy, "orphans": orphans, "max_epochs": max_epochs}
        return self._said("tool_call", call_id, more)

    def timeout(self, epoch: int | None = 1, *, cause: Cause = Cause.DEADLINE, call_id: str | None = None) -> "Trace":
        """A request to end an epoch."""
        return self._said("timeout", call_id, {"epoch": epoch, "cause": cause})

    # ---- the tool gateway; `epoch` is the dispatch's, None for one that forgot it ---------------------------------

    def success(
        self,
        epoch: int | None,
        *,
        payload: str | bytes | None = "",
        execution_id: str | None = None,
        call_id: str | None = None,
    ) -> "Trace":
        """The tool has succeeded."""
        return self._answered("result", Outcome.SUCCESS, epoch, payload, execution_id, call_id)

    def failure(
        self,
        epoch: int | None,
        *,
        payload: str | bytes | None = None,
        execution_id: str | None = None,
        call_id: str | None = None,
    ) -> "Trace":
        """The tool has had no effect and will have none."""
        return self._answered("result", Outcome.FAILURE, epoch, payload, execution_id, call_id)

    def unknown(
        self,
        epoch: int | None,
        *,
        payload: str | bytes | None = None,
        execution_id: str | None = None,
        call_id: str | None = None,
    ) -> "Trace":
        """The tool may have had an effect."""
        return self._answered("result", Outcome.UNKNOWN, epoch, payload, execution_id, call_id)

    # ---- the compensator ----------------------------------------------------------------------------------------

    def compensated(self, epoch: int | None, *, execution_id: str | None = None, call_id: str | None = None) -> "Trace":
        """The effect is absent."""
        return self._answered("compensation", Outcome.OK, epoch, None, execution_id, call_id)

    def compensation_failed(
        self, epoch: int | None, *, execution_id: str | None = None, call_id: str | None = None
    ) -> "Trace":
        """The effect may still exist, so the compensation must be repeated."""
        return self._answered("compensation", Outcome.FAILED, epoch, None, execution_id, call_id)

    # ---- the whole trace ------------------------------------------------------------------------------------------

    def check(self, control: Control | str | None = None, parameters: Parameters | None = None) -> Checked:
        """Run `epochfence simulate` on the trace. A control adds one deliberate fault.

        Raises UsageError if no control has this name.
        """
        if isinstance(control, str):
            control = control_named(control)
        return Checked(simulate(NamedTrace(self.name, "From a test.", self.lines), control, parameters))

    @property
    def fenced(self) -> Checked:
        """The result with the fence, as in production."""
        return self.check()

    def to_jsonl(self) -> bytes:
        """The trace as JSON Lines, for `fold` and for `simulate --trace-file`."""
        return b"".join(line + b"\n" for line in self.lines)

    @classmethod
    def from_jsonl(cls, name: str, text: bytes, *, allow_undecodable: bool = False) -> "Trace":
        """A trace from JSON Lines. Raises UsageError for a line that is no event.

        `allow_undecodable` keeps such a line. It is decided UNDECODABLE.
        """
        return cls(name, from_chunks(name, [text], allow_undecodable=allow_undecodable).lines)

    @classmethod
    def read(cls, path: Path, *, allow_undecodable: bool = False) -> "Trace":
        """A trace from a file: see `from_jsonl`. Raises OSError too."""
        return cls.from_jsonl(path.name, path.read_bytes(), allow_undecodable=allow_undecodable)

    def write(self, path: Path) -> None:
        """Write it to a file. Raises OSError."""
        path.write_bytes(self.to_jsonl())

    def _answered(
        self,
        kind: str,
        outcome: Outcome,
        epoch: int | None,
        payload: str | bytes | None,
        execution_id: str | None,
        call_id: str | None,
    ) -> "Trace":
        more: dict[str, Any] = {"epoch": epoch, "outcome": outcome, "payload": _body(payload)}
        if execution_id is not None:
            more["execution_id"] = execution_id
        return self._said(kind, call_id, more)

    def _said(self, kind: str, call_id: str | None, more: dict[str, Any]) -> "Trace":
        if call_id is None:
            call_id = self._newest_call_id()
        must_be(str, call_id=call_id)
        # No field has a list as its value. The code below refuses values that JSON does not have, by their names.
        said = {"type": kind, "call_id": call_id, **more}
        line = json.dumps(said, ensure_ascii=False, default=lambda value: []).encode()
        try:
            read_event(line, len(self.lines))
        except LineError as error:
            raise UsageError(f"a {kind} cannot say that: {error}") from None
        return Trace(self.name, (*self.lines, line))

    def _newest_call_id(self) -> str:
        for number, line in reversed(list(enumerate(self.lines))):
            with suppress(LineError):
                event = read_event(line, number).event
                if type(event) is ToolCall:
                    return event.call_id
        raise UsageError(f"the trace {self.name!r} has no call yet: begin with .call(…), or say call_id=…")


def _body(body: str | bytes | None) -> Any:
    if isinstance(body, bytes):
        return to_json(body)
    return body
