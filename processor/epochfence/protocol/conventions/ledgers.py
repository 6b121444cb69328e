"""The ledgers of fenced calls: the name of each, and the types of its entries. docs/protocol.md has their fields.

An entry is a JSON object. `to_fields` gives its fields, and `Ledger.parse` reads them. A reader ignores other fields,
and it skips an entry that has none of the ledger's types.

| ledger | its entries |
|---|---|
| `conversation` | the calls of a conversation, those that were rolled back, its rollbacks, and its turns |
| `receipts` | how much of its conversation a model had received at the end of each turn |
| `added` | the items that an adapter has added to a history which it cannot store |
| `inner` | the calls within a call. The undo closes the ledger |
| `start` | the claims of a call and its `before`. The undo closes the ledger |
| `resource` | the calls and undos that have claimed a resource |
| `key` | the newest run of a key that was free again |
| `key_use` | the oldest call with a key's id that may have an effect |
| `equal` | the calls that came after the undo of an equal call |
| `heartbeats` | the heartbeats of a call |
| `undos` | the leases to run the undo of a call |
| `reach` | where the log has the calls of a rollback, or of the undo of an outer call |
| `undo_opened` | none. The undo of a success closes the ledger |

The holds of a keyed call are in `holds.py`, with their rules.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from hashlib import sha256
from typing import Any, Final, Generic, NamedTuple, Protocol, Self, TypeVar

from epochfence.protocol.events import MAX_LABEL_BYTES

Fields = Mapping[str, Any]

RESOURCE_PREFIX: Final = "resource/"
KEY_PREFIX: Final = "key/"
KEEP_WHILE_OPEN_MS: Final = 7 * 24 * 3600 * 1000
"""An open call may wait this long beyond `retention_ms` for an agent, and lose none of its ledgers.

No request can shorten this time after the call has ended. So a longer one would cost memory and delay archives.
"""
KEEP_WHILE_UNDONE_MS: Final = 30 * 24 * 3600 * 1000
"""An undo or a rollback that has begun keeps its ledgers this long, repeatedly, because an operator may need days."""
KEEP_CONVERSATION_MS: Final = 30 * 24 * 3600 * 1000
"""A conversation may rest this long beyond `retention_ms`, and a rollback still knows each of its calls."""
NOTHING_TO_UNDO: Final = 0
"""The note of a call that leaves no effect once it is closed. Any other note is the seq of a decision with its end."""


class Writable(Protocol):
    """An entry of any ledger."""

    def to_fields(self) -> dict[str, Any]:
        """The JSON object that is stored."""


EntryType = TypeVar("EntryType", bound=Writable)


@dataclass(frozen=True, slots=True)
class Ledger(Generic[EntryType]):
    """The name of a ledger, and the function that reads its entries."""

    name: str
    _from_fields: Callable[[Fields], EntryType]
    serves_open_work: bool = False
    """Whether an undo needs the entries. Each append then keeps the ledger for KEEP_WHILE_OPEN_MS more."""
    rests_ms: int = 0
    """Each append keeps the ledger at least this long, if the log forgets by time."""

    def parse(self, fields: Fields) -> EntryType | None:
        """The entry with these fields. None if another program has written something else."""
        try:
            return self._from_fields(fields)
        except (KeyError, TypeError, ValueError, AttributeError):
            return None


class CallRef(NamedTuple):
    """One opening of a call_id. It is `<call_id>@<incarnation>` in a name, and a list of two in an entry."""

    call_id: str
    incarnation: int

    def __str__(self) -> str:
        return f"{self.call_id}@{self.incarnation}"


@dataclass(frozen=True, slots=True)
class NoFields:
    """The type for a ledger that has no entries. Its one fact is whether it is closed."""

    def to_fields(self) -> dict[str, Any]:
        """The JSON object that is stored."""
        return {}

    @classmethod
    def from_fields(cls, fields: Fields) -> Self:
        """Read a stored entry."""
        return cls()


def as_label(text: str) -> str:
    """The text, or its beginning and its hash if it is too long for a label."""
    encoded = text.encode()
    if len(encoded) <= MAX_LABEL_BYTES:
        return text
    return f"{encoded[: MAX_LABEL_BYTES - 65].decode(errors='ignore')}#{sha256(encoded).hexdigest()}"


def _present(**fields: Any) -> dict[str, Any]:
    return {name: value for name, value in fields.items() if value is not None}


def _optional_ref(stored: Any) -> CallRef | None:
    return None if stored is None else CallRef(*stored)


# ---- conversation ---------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class CallRequested:
    """A request for a call. A repetition makes another entry, so the call may belong to another conversation."""

    call_id: str
    tool: str
    agent: str
    outer: str | None = None
    step: str | None = None
    first_run: str | None = None
    """The call_id of the call's first run, if this is a later run."""
    note: Fields = field(default_factory=dict)
    """The fields that an adapter or the proxy has added."""
    target: str | None = None
    """For a finishing call without a key: a digest that is equal for equal calls of the tool."""

    @property
    def first_id(self) -> str:
        """The call_id of the call's first run."""
        return self.first_run or self.call_id

    def to_fields(self) -> dict[str, Any]:
        """The JSON object that is stored."""
        named = _present(call=self.call_id, tool=self.tool, outer=self.outer, agent=self.agent)
        return {**named, **self.note, **_present(step=self.step, first=self.first_run, target=self.target)}


@dataclass(frozen=True, slots=True)
class CallTakenBack:
    """A success that is rolled back. The entry comes before the undo, so that a model is always told."""

    call_id: str
    tool: str
    agent: str

    def to_fields(self) -> dict[str, Any]:
        """The JSON object that is stored."""
        return {"taken_back": self.call_id, "tool": self.tool, "agent": self.agent}


@dataclass(frozen=True, slots=True)
class CallWaits:
    """A call that waits, and has no ToolCall yet. It does not start after a later rollback."""

    tool: str
    agent: str

    def to_fields(self) -> dict[str, Any]:
        """The JSON object that is stored."""
        return {"waits": self.tool, "agent": self.agent}


@dataclass(frozen=True, slots=True)
class RollbackBegun:
    """The start of a rollback. It rolls back calls that have entered before."""

    call_id: str
    agent: str
    supersedes: bool = False
    """Whether it ends the exclusive run that has begun before."""

    def to_fields(self) -> dict[str, Any]:
        """The JSON object that is stored."""
        return _present(rollback=self.call_id, agent=self.agent, supersedes=self.supersedes or None)


@dataclass(frozen=True, slots=True)
class CallAwaited:
    """A call whose caller has left without its end. The conversation is told the end at a later turn."""

    call_id: str
    tool: str
    agent: str
    outer: str | None = None
    note: Fields = field(default_factory=dict)
    """The fields that an adapter or the proxy has added to the request."""
    expects_person: bool = False
    """Whether the caller has read that the call was or may be escalated."""
    expects_undo: bool = False
    """Whether the caller has read that the call is not done. The end of its undo is then no news."""

    def to_fields(self) -> dict[str, Any]:
        """The JSON object that is stored."""
        own = _present(awaited=self.call_id, tool=self.tool, agent=self.agent, outer=self.outer)
        return {**self.note, **own, **_present(person=self.expects_person or None, not_done=self.expects_undo or None)}


@dataclass(frozen=True, slots=True)
class CallTold:
    """The conversation gets the end of a call whose first caller has left."""

    call_id: str
    agent: str
    note: Fields | None
    """The `note` of the request that gets the end as its answer. None if a later turn tells the end."""

    def to_fields(self) -> dict[str, Any]:
        """The JSON object that is stored."""
        return _present(told=self.call_id, agent=self.agent, request=None if self.note is None else dict(self.note))


@dataclass(frozen=True, slots=True)
class TurnMark:
    """The beginning or the end of one try of a chat turn. `turn` and `after` are digests of ids."""

    turn: str
    agent: str
    after: str | None = None
    """The newest turn that the application had stored."""
    is_declared: bool = False
    """Whether the application has given the ids. Otherwise `turn` is a framework's id, and `after` is not known."""
    is_end: bool = False
    bookmark: str | None = None
    """At the end: the bookmark of the last request to the model."""
    adopts: tuple[str, ...] = ()
    """The call_ids of an earlier try without ids, which the model has got as this turn's calls."""
    run: str | None = None
    """The id of the exclusive run that begins here."""

    def to_fields(self) -> dict[str, Any]:
        """The JSON object that is stored."""
        facts = _present(agent=self.agent, after=self.after, declared=self.is_declared or None, bookmark=self.bookmark)
        facts |= _present(adopts=self.adopts or None, run=self.run)
        return {"ends" if self.is_end else "begins": self.turn, **facts}

    @classmethod
    def from_fields(cls, fields: Fields) -> Self:
        """Read a stored entry."""
        return cls(
            turn=fields.get("ends") or fields["begins"],
            agent=fields["agent"],
            after=fields.get("after"),
            is_declared=fields.get("declared", False),
            is_end="ends" in fields,
            bookmark=fields.get("bookmark"),
            adopts=tuple(fields.get("adopts", ())),
            run=fields.get("run"),
        )


ConversationEntry = CallRequested | CallTakenBack | CallWaits | RollbackBegun | CallAwaited | CallTold | TurnMark

_FIELDS_OF_A_REQUEST = frozenset(
    {"call", "tool", "agent", "outer", "step", "first", "target", "awaited", "person", "not_done"}
)


def _conversation_entry(fields: Fields) -> ConversationEntry:
    agent = fields["agent"]
    outer = fields.get("outer")
    note = {name: value for name, value in fields.items() if name not in _FIELDS_OF_A_REQUEST}
    if "call" in fields:
        step, first_run, target = fields.get("step"), fields.get("first"), fields.get("target")
        return CallRequested(fields["call"], fields["tool"], agent, outer, step, first_run, note, target)
    if "awaited" in fields:
        expectations = fields.get("person", False), fields.get("not_done", False)
        return CallAwaited(fields["awaited"], fields["tool"], agent, outer, note, *expectations)
    if "told" in fields:
        return CallTold(fields["told"], agent, fields.get("request"))
    if "taken_back" in fields:
        return CallTakenBack(fields["taken_back"], fields["tool"], agent)
    if "waits" in fields:
        return CallWaits(fields["waits"], agent)
    if "rollback" in fields:
        return RollbackBegun(fields["rollback"], agent, fields.get("supersedes", False))
    return TurnMark.from_fields(fields)


def conversation(name: str) -> Ledger[ConversationEntry]:
    """The ledger of a conversation. `name` may be its name or its label."""
    return Ledger(f"conversation/{as_label(name)}", _conversation_entry, rests_ms=KEEP_CONVERSATION_MS)


# ---- receipts -------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Receipt:
    """The end of a turn. `turn`, `text` and `base` are digests of user messages: all, the newest, the answered ones."""

    turn: str
    text: str
    base: str
    bookmark: str | None
    """The bookmark of the turn's last request to the model."""
    end: str | None = None
    """A bookmark of all entries so far. A turn may end with a call that the model does not read."""
    reply: str = ""
    """A digest of the model's final text."""
    tool_call: str = ""
    """A digest of the id of the turn's last tool call."""
    base_reply: str = ""
    """A digest of the last reply in the history on which the turn began."""
    attachments: str = ""
    """A digest of the attachments of the user's message."""
    message: str = ""
    """A digest of the framework's id of that message."""

    def to_fields(self) -> dict[str, Any]:
        """The JSON object that is stored."""
        return _present(
            turn=self.turn,
            text=self.text,
            base=self.base,
            bookmark=self.bookmark,
            end=self.end,
            reply=self.reply or None,
            tool_call=self.tool_call or None,
            base_reply=self.base_reply or None,
            attachments=self.attachments or None,
            message=self.message or None,
        )

    @classmethod
    def from_fields(cls, fields: Fields) -> Self:
        """Read a stored entry."""
        return cls(
            fields["turn"],
            fields["text"],
            fields["base"],
            fields.get("bookmark"),
            fields.get("end"),
            fields.get("reply", ""),
            fields.get("tool_call", ""),
            fields.get("base_reply", ""),
            fields.get("attachments", ""),
            fields.get("message", ""),
        )


def receipts(agent: str, name: str) -> Ledger[Receipt]:
    """The ledger of the turns that an agent has ended in the conversation `name`."""
    return Ledger(f"receipts/{agent}{as_label(name)}", Receipt.from_fields)


# ---- added ----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Addition:
    """Items of a framework that a model was sent after a history. `after` is the digest of that history."""

    after: str
    items: list[Any]
    replaces: bool = False
    """Whether the older additions after the same history are void."""

    def to_fields(self) -> dict[str, Any]:
        """The JSON object that is stored."""
        return {"after": self.after, "items": self.items, **_present(replaces=self.replaces or None)}

    @classmethod
    def from_fields(cls, fields: Fields) -> Self:
        """Read a stored entry."""
        return cls(fields["after"], list(fields["items"]), fields.get("replaces", False))


def added(agent: str, name: str) -> Ledger[Addition]:
    """The ledger of the additions that an agent has made to the histories of the conversation `name`."""
    return Ledger(f"added/{agent}{as_label(name)}", Addition.from_fields)


# ---- inner ----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class InnerCallEntry:
    """A request for a call within the call `outer`. A second entry has a `note` of the call's end."""

    call_id: str
    tool: str
    outer: str
    note: int | None = None

    def to_fields(self) -> dict[str, Any]:
        """The JSON object that is stored."""
        return _present(call=self.call_id, tool=self.tool, outer=self.outer, note=self.note)

    @classmethod
    def from_fields(cls, fields: Fields) -> Self:
        """Read a stored entry."""
        return cls(fields["call"], fields["tool"], fields["outer"], fields.get("note"))


def inner(lineage: str) -> Ledger[InnerCallEntry]:
    """The ledger of a call's inner calls. `lineage` is the call's label `~lineage`, or else its CallRef."""
    return Ledger(f"inner/{as_label(lineage)}", InnerCallEntry.from_fields, serves_open_work=True)


# ---- resource and start ---------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ClaimPosition:
    """The place of a call among the claims of one resource."""

    below: CallRef | None
    """The newest earlier claim whose effect may stand."""
    under: tuple[CallRef, ...] = ()
    """The outer calls that have claimed the resource too."""

    def to_fields(self) -> dict[str, Any]:
        """The JSON object that is stored."""
        return {"below": self.below, **_present(under=self.under or None)}

    @classmethod
    def from_fields(cls, fields: Fields) -> Self:
        """Read a stored position."""
        return cls(_optional_ref(fields["below"]), tuple(CallRef(*outer) for outer in fields.get("under", ())))


@dataclass(frozen=True, slots=True)
class Claim:
    """The claim of a call on a resource. If the claimant is an undo, it `undoes` the call whose position it has."""

    call: CallRef
    position: ClaimPosition
    undoes: CallRef | None = None
    free_after_ms: int | None = None
    """A call without an undo holds the resource at most this long after it has been escalated."""

    def to_fields(self) -> dict[str, Any]:
        """The JSON object that is stored."""
        claimants = _present(call=self.call, undoes=self.undoes)
        return {**claimants, **self.position.to_fields(), **_present(free_after_ms=self.free_after_ms)}

    @classmethod
    def from_fields(cls, fields: Fields) -> Self:
        """Read a stored entry."""
        undoes = _optional_ref(fields.get("undoes"))
        return cls(CallRef(*fields["call"]), ClaimPosition.from_fields(fields), undoes, fields.get("free_after_ms"))


def resource(name: str) -> Ledger[Claim]:
    """The ledger of a resource. Each claim is appended with an expected count."""
    return Ledger(RESOURCE_PREFIX + name, Claim.from_fields, serves_open_work=True)


@dataclass(frozen=True, slots=True)
class StartEntry:
    """The start of a tool with resources: its position on each resource, and the old state."""

    claims: Mapping[str, ClaimPosition]
    before: bytes | None = None

    def to_fields(self) -> dict[str, Any]:
        """The JSON object that is stored."""
        fields: dict[str, Any] = {"claims": {name: position.to_fields() for name, position in self.claims.items()}}
        if self.before is not None:
            fields["before"] = self.before.decode()
        return fields

    @classmethod
    def from_fields(cls, fields: Fields) -> Self:
        """Read a stored entry."""
        claims = {name: ClaimPosition.from_fields(position) for name, position in fields["claims"].items()}
        before = fields.get("before")
        return cls(claims, None if before is None else before.encode())


def start(call: CallRef) -> Ledger[StartEntry]:
    """The ledger with the start of a call. The tool does not start after the undo has closed it."""
    return Ledger(f"start/{call}", StartEntry.from_fields, serves_open_work=True)


# ---- undos ----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class UndoLeaseEntry:
    """The state of a compensation after a process has taken or released its lease. Times are the log's."""

    key: str = ""
    """The idempotency key of the compensation. A late answer gives it a new key, and `done` begins again."""
    done: int = 0
    """The newest stage that is done."""
    doubt_until_ms: int = 0
    """A failed try may land until this time."""
    runs_until_ms: int = 0
    """The end of the lease, or 0 if no process runs the undo."""
    refused: str | None = None
    """The reason if another try cannot help."""
    refused_epoch: int | None = None
    """The epoch of the compensation that was refused. Version 0.3.0 wrote none."""
    failed_try: int = 0
    """If the lease has ended with a failure: the `seq` of the dispatch or failure that its try has followed."""
    failed_ms: int = 0

    def to_fields(self) -> dict[str, Any]:
        """The JSON object that is stored."""
        return _present(
            key=self.key,
            done=self.done,
            doubt_until_ms=self.doubt_until_ms,
            runs_until_ms=self.runs_until_ms or None,
            refused=self.refused,
            refused_epoch=self.refused_epoch,
            failed_try=self.failed_try or None,
            failed_ms=self.failed_ms or None,
        )

    @classmethod
    def from_fields(cls, fields: Fields) -> Self:
        """Read a stored entry."""
        return cls(
            key=fields.get("key", ""),
            done=fields.get("done", 0),
            doubt_until_ms=fields.get("doubt_until_ms", 0),
            runs_until_ms=fields.get("runs_until_ms", 0),
            refused=fields.get("refused"),
            refused_epoch=fields.get("refused_epoch"),
            failed_try=fields.get("failed_try", 0),
            failed_ms=fields.get("failed_ms", 0),
        )


def undos(compensated: CallRef) -> Ledger[UndoLeaseEntry]:
    """The ledger of a compensation's leases. Each entry is appended with an expected count."""
    return Ledger(f"undos/{compensated}", UndoLeaseEntry.from_fields)


# ---- reach and undo_opened ------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Reach:
    """Notes of a plan's calls, by their call_ids. A later note of a call replaces an earlier one."""

    notes: Mapping[str, int]

    def to_fields(self) -> dict[str, Any]:
        """The JSON object that is stored."""
        return {"notes": self.notes}


def reach(group: str) -> Ledger[Reach]:
    """The ledger by which a rollback, or the undo of an outer call, finds the calls that the log forgets meanwhile."""
    return Ledger(f"reach/{group}", lambda fields: Reach(dict(fields["notes"])))


def undo_opened(success: CallRef) -> Ledger[NoFields]:
    """A ledger that is closed after the undo of a success has opened, and that outlives the undo."""
    return Ledger(f"undo-opened/{success}", NoFields.from_fields)


# ---- key, equal and heartbeats --------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class NewestRun:
    """All runs of a key before the run `number` are without an effect."""

    number: int

    def to_fields(self) -> dict[str, Any]:
        """The JSON object that is stored."""
        return {"run": self.number}


def key(first_id: str) -> Ledger[NewestRun]:
    """The ledger of a key, by the call_id of its first run."""
    return Ledger(KEY_PREFIX + first_id, lambda fields: NewestRun(int(fields["run"])))


@dataclass(frozen=True, slots=True)
class KeyUse:
    """The incarnation of the oldest call with this id that may have an effect. None if no call has one."""

    incarnation: int | None
    inherited_key: str | None = None
    """The idempotency key of an earlier run, if that run may have the effect. This run sends it too."""

    def is_other_than(self, call: CallRef) -> bool:
        """Whether another call than this one may have an effect."""
        return self.inherited_key is not None or self.incarnation not in (None, call.incarnation)

    def to_fields(self) -> dict[str, Any]:
        """The JSON object that is stored."""
        return {"incarnation": self.incarnation, **_present(key=self.inherited_key)}


def key_use(call_id: str) -> Ledger[KeyUse]:
    """The ledger of one run of a key. By its prefix an archive keeps its newest entry."""
    return Ledger(f"{KEY_PREFIX}~used/{call_id}", lambda fields: KeyUse(fields["incarnation"], fields.get("key")))


@dataclass(frozen=True, slots=True)
class EqualCall:
    """A call without resources that follows the undo of an equal call."""

    call_id: str

    def to_fields(self) -> dict[str, Any]:
        """The JSON object that is stored."""
        return {"call": self.call_id}


def equal(scope: str, digest: bytes) -> Ledger[EqualCall]:
    """The ledger of the calls with one target: a tool or a server, and the digest of the arguments."""
    return Ledger(f"equal/{digest.hex()}/{scope}", lambda fields: EqualCall(fields["call"]))


@dataclass(frozen=True, slots=True)
class Heartbeat:
    """A sign of life of a running tool. It has no time of its own, because its entry has one."""

    paused_ms: int = 0
    """The time by which waits for the undos of inner calls have moved the deadline so far."""

    def to_fields(self) -> dict[str, Any]:
        """The JSON object that is stored."""
        return _present(paused_ms=self.paused_ms or None)


def heartbeats(call: CallRef) -> Ledger[Heartbeat]:
    """The ledger of a call's heartbeats."""
    return Ledger(f"heartbeats/{call}", lambda fields: Heartbeat(int(fields.get("paused_ms", 0))))
