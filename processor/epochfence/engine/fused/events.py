"""Parse input events for the fast path into one reused object.

Read order must match the Avro schemas in schemas/. Anything invalid or uncommon raises `NeedsSlowPathError`, which
makes the caller fall back to the general decoder.
"""

from typing import Final

from mypy_extensions import i64

from epochfence.engine.fused.reading import AvroReader, NeedsSlowPathError, starts_with
from epochfence.protocol.events import MAX_LABEL_BYTES, MAX_LABEL_NAME_BYTES, MAX_LABELS
from epochfence.protocol.vocabulary import Cause, EventType, Orphans, Outcome, Policy
from epochfence.wire.codec import CONFLUENT_FRAME_BYTES, FRAME_BYTES, EventDecoder, get_frame, parse_registry_id
from epochfence.wire.data_files import versioned_schema_name
from epochfence.wire.schemas import EVENT_SCHEMAS, INPUT_TOPICS

ANY_INCARNATION: Final = -1
"""Sentinel for a Timeout with a null incarnation, which matches any use of its call_id."""

_TOOL_CALLS: Final = INPUT_TOPICS.index("tool-calls")
_TIMEOUTS: Final = INPUT_TOPICS.index("timeouts")
_RESULTS: Final = INPUT_TOPICS.index("results")

_TOOL_CALL_V1: Final[str] = versioned_schema_name(1, "tool_call")
_TOOL_CALL_V1_HEADER: Final[bytes] = get_frame(_TOOL_CALL_V1)
_SCHEMA_NAMES: Final[list[str]] = [EVENT_SCHEMAS[topic] for topic in INPUT_TOPICS]
_HEADERS: Final[list[bytes]] = [get_frame(schema_name) for schema_name in _SCHEMA_NAMES]

# The enum symbols that the fast path handles. Each list must be a prefix of the schema's enum.
_POLICIES: Final = [Policy.COMPENSATE, Policy.REPLAY]
_ORPHANS: Final = [Orphans.REPORT, Orphans.COMPENSATE]
_CAUSES: Final = [Cause.DEADLINE, Cause.CANCELLED, Cause.WATCHDOG]
_RESULT_OUTCOMES: Final = [Outcome.SUCCESS, Outcome.FAILURE]
_COMPENSATION_OUTCOMES: Final = [Outcome.OK]


class EventFields:
    """The fields of the last event read. Fields of other event types keep stale values. Strings stay UTF-8 bytes.

    Registry ids are resolved only from the caches of `decoders`, so the fast path never blocks on a schema registry.
    """

    def __init__(self, decoders: tuple[EventDecoder, ...]) -> None:
        self._schema_names_by_id = [decoder.schema_names_by_id for decoder in decoders]
        self._reader = AvroReader()
        self.kind = EventType.NONE
        self.event_id = b""
        self.body: bytes | None = None
        """The arguments or the payload."""
        self.occurred_at_ms = 0
        # ToolCall fields.
        self.tool = b""
        self.idempotency_key = b""
        self.timeout_ms = 0
        self.policy = Policy.COMPENSATE
        self.orphans = Orphans.REPORT
        self.max_epochs = 0
        self.runner = b""
        # Timeout, Result and Compensation fields.
        self.epoch = 0
        self.incarnation = 0
        self.cause = Cause.DEADLINE
        self.execution_id = b""
        self.outcome = Outcome.SUCCESS

    def read(self, topic_index: int, key: bytes, value: bytes) -> None:
        """Parse a record from `INPUT_TOPICS[topic_index]`, whose call_id must equal `key`.

        Raises NeedsSlowPathError, IndexError or UnicodeDecodeError.
        """
        reader = self._reader
        schema_name = self._read_header(topic_index, value)
        is_current_schema = schema_name == _SCHEMA_NAMES[topic_index]
        if not is_current_schema and (topic_index != _TOOL_CALLS or schema_name != _TOOL_CALL_V1):
            raise NeedsSlowPathError
        self.event_id = reader.read_utf8()
        reader.expect_bytes(key)
        if topic_index == _TOOL_CALLS:
            self._read_tool_call()
            if is_current_schema:
                self._skip_labels()
        elif topic_index == _TIMEOUTS:
            self._read_timeout()
        elif topic_index == _RESULTS:
            self._read_result_or_compensation(EventType.RESULT, _RESULT_OUTCOMES)
        else:
            self._read_result_or_compensation(EventType.COMPENSATION, _COMPENSATION_OUTCOMES)
        reader.expect_end()

    def _read_header(self, topic_index: int, value: bytes) -> str:
        """Position the reader after the header. Return the writer's schema name, or "" if it is unknown."""
        if value[0] == 0:  # Confluent's magic byte
            self._reader.reset(value, CONFLUENT_FRAME_BYTES)
            return self._schema_names_by_id[topic_index].get(parse_registry_id(value), "")
        self._reader.reset(value, FRAME_BYTES)
        if starts_with(value, _HEADERS[topic_index]):
            return _SCHEMA_NAMES[topic_index]
        return _TOOL_CALL_V1 if starts_with(value, _TOOL_CALL_V1_HEADER) else ""

    def _read_tool_call(self) -> None:
        reader = self._reader
        self.kind = EventType.TOOL_CALL
        self.tool = reader.read_utf8()
        self._read_body()
        self.idempotency_key = reader.read_utf8()
        self.timeout_ms = reader.read_long()
        self.policy = _POLICIES[reader.read_index(len(_POLICIES))]
        self.orphans = _ORPHANS[reader.read_index(len(_ORPHANS))]
        self.max_epochs = reader.read_long()
        self.runner = reader.read_utf8()
        self._read_origin()

    def _skip_labels(self) -> None:
        """Skip the labels map, checking its size limits. Only a single Avro block is supported."""
        reader = self._reader
        count = reader.read_long()
        if count < 0 or count > MAX_LABELS:
            raise NeedsSlowPathError
        for _ in range(count):
            if reader.skip_string() > MAX_LABEL_NAME_BYTES or reader.skip_string() > MAX_LABEL_BYTES:
                raise NeedsSlowPathError
        if count > 0 and reader.read_long() != 0:
            raise NeedsSlowPathError

    def _read_timeout(self) -> None:
        reader = self._reader
        self.kind = EventType.TIMEOUT
        self._read_epoch()
        self.incarnation = self._read_non_negative() if reader.read_presence() else ANY_INCARNATION
        self.cause = _CAUSES[reader.read_index(len(_CAUSES))]
        self.body = None
        self._read_origin()

    def _read_result_or_compensation(self, kind: EventType, outcomes: list[Outcome]) -> None:
        reader = self._reader
        self.kind = kind
        self._read_epoch()
        self.incarnation = self._read_non_negative()
        self.execution_id = reader.read_utf8()
        self.outcome = outcomes[reader.read_index(len(outcomes))]
        self._read_body()
        self._read_origin()
        if not self.execution_id or (self.body is None and self.outcome is Outcome.SUCCESS):
            raise NeedsSlowPathError

    def _read_epoch(self) -> None:
        if not self._reader.read_presence():
            raise NeedsSlowPathError
        self.epoch = self._reader.read_long()
        if self.epoch < 1:
            raise NeedsSlowPathError

    def _read_non_negative(self) -> i64:
        number = self._reader.read_long()
        if number < 0:
            raise NeedsSlowPathError
        return number

    def _read_body(self) -> None:
        self.body = self._reader.read_bytes() if self._reader.read_presence() else None

    def _read_origin(self) -> None:
        self._reader.skip_string()  # source
        self.occurred_at_ms = self._reader.read_long()
