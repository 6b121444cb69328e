"""Builds event sequences by hand and checks them against the processor's decision logic.

    trace = Trace("refund").call("7", tool="refund").timeout().success(epoch=1).compensated(epoch=2)
    assert trace.fenced.holds
    assert not trace.check("no-fence").holds

Use it to test the orderings that your integration can produce. An epoch is a per-call counter: above, the timeout
starts epoch 2, so the late result of epoch 1 is stale. Traces use the file format of `epochfence simulate
--trace-file`.
"""

import json
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from epochfence.errors import UsageError, require_type
from epochfence.protocol.admission import Parameters
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import ToolCall
from epochfence.protocol.vocabulary import Cause, Orphans, Outcome, Policy
from epochfence.simulation.controls import Control, parse_control
from epochfence.simulation.simulate import TraceResult, format_report, simulate
from epochfence.simulation.traces import NamedTrace, from_chunks
from epochfence.system.files import write_private
from epochfence.text.local_paths import to_local_path
from epochfence.wire.jsonl import LineError, parse_event_line, to_json


@dataclass(frozen=True, slots=True)
class Checked:
    """The result of `epochfence simulate` for a trace."""

    run: TraceResult

    @property
    def holds(self) -> bool:
        """Whether every safety property holds. The command prints this as `PROPERTY OK`."""
        return not self.run.failures

    @property
    def failures(self) -> tuple[str, ...]:
        """A description of each violated property."""
        return tuple(map(str, self.run.failures))

    @property
    def decisions(self) -> tuple[Decision, ...]:
        """One decision per event of the trace."""
        return self.run.decisions

    @property
    def last_writer_is_broken(self) -> bool:
        """Whether a naive last-writer-wins planner would make a ghost write: an effect that outlives its undo."""
        return self.run.naive_broken

    def __str__(self) -> str:
        return "\n".join(format_report(self.run))


@dataclass(frozen=True, slots=True)
class Trace:
    """An immutable sequence of events in arrival order. Each builder method returns an extended copy.

    `call_id` defaults to the most recent `call`. `epoch` is the epoch in which the tool or undo was dispatched; None
    simulates a client that omits it. `execution_id` is unique by default; pass the same one twice to simulate a
    redelivery. Invalid field values raise UsageError.

    Example:

        from epochfence.testing import Trace

        checked = Trace("late").call("7", tool="reserve").timeout(1).compensated(2).success(1).check()
        assert checked.decisions[-1].reason == "STALE_EPOCH"
        assert checked.holds and checked.last_writer_is_broken
    """

    name: str
    lines: tuple[bytes, ...] = ()
    """One JSON event per item, without a trailing newline."""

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
        """Add a ToolCall, which opens epoch 1."""
        fields = {"tool": tool, "arguments": _encode_body(arguments), "timeout_ms": timeout_ms}
        fields |= {"idempotency_key": idempotency_key, "policy": policy, "orphans": orphans, "max_epochs": max_epochs}
        return self._with_event("tool_call", call_id, fields)

    def timeout(self, epoch: int | None = 1, *, cause: Cause = Cause.DEADLINE, call_id: str | None = None) -> "Trace":
        """Add a Timeout, which requests the end of `epoch`."""
        return self._with_event("timeout", call_id, {"epoch": epoch, "cause": cause})

    def success(
        self,
        epoch: int | None,
        *,
        payload: str | bytes | None = "",
        execution_id: str | None = None,
        call_id: str | None = None,
    ) -> "Trace":
        """Add a successful tool result."""
        return self._with_outcome("result", Outcome.SUCCESS, epoch, payload, execution_id, call_id)

    def failure(
        self,
        epoch: int | None,
        *,
        payload: str | bytes | None = None,
        execution_id: str | None = None,
        call_id: str | None = None,
    ) -> "Trace":
        """Add a definite failure: the tool had no effect and never will."""
        return self._with_outcome("result", Outcome.FAILURE, epoch, payload, execution_id, call_id)

    def unknown(
        self,
        epoch: int | None,
        *,
        payload: str | bytes | None = None,
        execution_id: str | None = None,
        call_id: str | None = None,
    ) -> "Trace":
        """Add an ambiguous result: the tool may have had an effect."""
        return self._with_outcome("result", Outcome.UNKNOWN, epoch, payload, execution_id, call_id)

    def compensated(self, epoch: int | None, *, execution_id: str | None = None, call_id: str | None = None) -> "Trace":
        """Add a successful compensation: the effect no longer exists."""
        return self._with_outcome("compensation", Outcome.OK, epoch, None, execution_id, call_id)

    def compensation_failed(
        self, epoch: int | None, *, execution_id: str | None = None, call_id: str | None = None
    ) -> "Trace":
        """Add a failed compensation: the effect may still exist, so the undo must be retried."""
        return self._with_outcome("compensation", Outcome.FAILED, epoch, None, execution_id, call_id)

    def check(self, control: Control | str | None = None, parameters: Parameters | None = None) -> Checked:
        """Run `epochfence simulate` on the trace.

        `control` selects a negative control: a deliberate defect such as "no-fence". Raises UsageError for an unknown
        name.
        """
        if isinstance(control, str):
            control = parse_control(control)
        return Checked(simulate(NamedTrace(self.name, "From a test.", self.lines), control, parameters))

    @property
    def fenced(self) -> Checked:
        """The result of `check()` with production behavior."""
        return self.check()

    def to_jsonl(self) -> bytes:
        """Serialize the trace as JSON Lines, for `epochfence fold` and `epochfence simulate --trace-file`."""
        return b"".join(line + b"\n" for line in self.lines)

    @classmethod
    def from_jsonl(cls, name: str, text: bytes, *, allow_undecodable: bool = False) -> "Trace":
        """Parse a trace from JSON Lines.

        An invalid line raises UsageError. With `allow_undecodable` it is retained and decided as UNDECODABLE.
        """
        return cls(name, from_chunks(name, [text], allow_undecodable=allow_undecodable).lines)

    @classmethod
    def read(cls, path: Path, *, allow_undecodable: bool = False) -> "Trace":
        """Read a trace from a file, like `from_jsonl`. May also raise OSError."""
        path = to_local_path("path", path)
        return cls.from_jsonl(path.name, path.read_bytes(), allow_undecodable=allow_undecodable)

    def write(self, path: Path) -> None:
        """Write the trace to a file as JSON Lines. Raises UsageError for a URL, and may raise OSError."""
        write_private(to_local_path("path", path), self.to_jsonl())

    def _with_outcome(
        self,
        event_type: str,
        outcome: Outcome,
        epoch: int | None,
        payload: str | bytes | None,
        execution_id: str | None,
        call_id: str | None,
    ) -> "Trace":
        fields: dict[str, Any] = {"epoch": epoch, "outcome": outcome, "payload": _encode_body(payload)}
        if execution_id is not None:
            fields["execution_id"] = execution_id
        return self._with_event(event_type, call_id, fields)

    def _with_event(self, event_type: str, call_id: str | None, fields: dict[str, Any]) -> "Trace":
        if call_id is None:
            call_id = self._find_last_call_id()
        require_type(str, call_id=call_id)
        event = {"type": event_type, "call_id": call_id, **fields}
        # Unserializable values become [], which is invalid for every field. The parser below then raises an error that
        # names the field.
        line = json.dumps(event, ensure_ascii=False, default=lambda value: []).encode()
        try:
            parse_event_line(line, len(self.lines))
        except LineError as error:
            raise UsageError(f"invalid {event_type}: {error}") from None
        return Trace(self.name, (*self.lines, line))

    def _find_last_call_id(self) -> str:
        for index, line in reversed(list(enumerate(self.lines))):
            with suppress(LineError):
                event = parse_event_line(line, index).event
                if type(event) is ToolCall:
                    return event.call_id
        raise UsageError(f"the trace {self.name!r} has no call yet: begin with .call(…), or pass call_id=…")


def _encode_body(body: str | bytes | None) -> Any:
    return to_json(body) if isinstance(body, bytes) else body
