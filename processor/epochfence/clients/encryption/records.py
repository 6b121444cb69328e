"""Which parts of events and decisions are encrypted. These functions are pure, and never change what they are given.

    encrypted                                      plain
    arguments, results, evidence                   ids, the tool's name, outcomes, sizes and times
    the values of an application's labels          their names, and the labels that link calls
    an error's message and an operator's note      the error's class, and the operator's name

A value that is already encrypted for its place stays as it is, so an event may come from a journal or an export.
"""

import json
from collections.abc import Callable, Collection, Mapping
from dataclasses import fields as list_fields
from functools import cache
from operator import attrgetter
from typing import Any, TypeVar

from epochfence.clients.encryption.data_key import DataKey, KeyState
from epochfence.conventions.arguments import parse_tenant
from epochfence.conventions.encrypted import (
    ENCRYPTED_TEXT,
    PROXIED,
    UNREADABLE,
    is_encrypted,
    parse_header,
    parse_text_key_id,
)
from epochfence.conventions.endings import NOT_STARTED_PAYLOAD, NoEffectKind, parse_no_effect_reason
from epochfence.conventions.relations import RESERVED_LABELS
from epochfence.log.committed_decision import CommittedDecision
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Compensation, Event, Result, Timeout, ToolCall
from epochfence.protocol.ledgers import is_ledger_request
from epochfence.protocol.records import CallRecord
from epochfence.protocol.vocabulary import EventType, Outcome
from epochfence.stories.bodies import has_proxy_envelope
from epochfence.wire.call_names import ROLLBACK, get_group_kind
from epochfence.wire.event_ids import ReasonCode, strip_detail

GetKey = Callable[[str], DataKey]
Answer = Result | Compensation | Timeout
Record = TypeVar("Record")

MAX_LABEL_BYTES = 162
"""Its encrypted form then has the 256 bytes that the protocol allows."""
_CODES_WITH_PLAIN_DETAIL = tuple(
    f"{code}/" for code in (ReasonCode.FINISHED, ReasonCode.KEPT_BY_FENCE, ReasonCode.REPORTED, ReasonCode.NO_UNDO)
)
"""Their details are fixed words, a number or a reporter's name, and readers without a key act on them."""
_CODES_WITH_NAME = f"{ReasonCode.KEPT}/", f"{ReasonCode.UNDONE_BY_HAND}/"


def get_no_key(key_id: str) -> DataKey:
    """The `GetKey` of a reader without a keyring."""
    return DataKey(key_id, "", KeyState.LOST)


def replace(record: Record, **changes: object) -> Record:
    """Like `dataclasses.replace`, which takes several times as long as the cipher does."""
    cls: type = type(record)
    copy: Record = cls(*_build_field_getter(cls)(record))
    for name, value in changes.items():
        setattr(copy, name, value)
    return copy


@cache
def _build_field_getter(cls: type) -> "attrgetter[Any]":
    return attrgetter(*(field.name for field in list_fields(cls)))


# ---- encrypting ------------------------------------------------------------------------------------------------------


def needs_key(event: Event) -> bool:
    """A ledger's entry is encrypted by field, and a rollback's arguments are only ids, which the archiver reads."""
    if isinstance(event, ToolCall):
        return not is_ledger_request(event) and get_group_kind(event.call_id, event.tool) != ROLLBACK
    has_payload = not isinstance(event, Timeout) and event.payload not in (None, NOT_STARTED_PAYLOAD)
    return has_payload or bool(_split_event_id(event.event_id)[1])


def measure_longest_label(call: ToolCall) -> int:
    """Return the bytes of the longest value that is still to be encrypted."""
    values = (value for name, value in call.labels.items() if name not in RESERVED_LABELS)
    return max((len(value.encode(errors="replace")) for value in values if not parse_text_key_id(value)), default=0)


def encrypt_call(call: ToolCall, key: DataKey) -> ToolCall:
    labels = dict(call.labels)
    for name, value in labels.items():
        if name not in RESERVED_LABELS:
            labels[name] = _encrypt_text(value, call.call_id, key)
    kind = PROXIED if has_proxy_envelope(call.arguments) else ""
    arguments = _encrypt_body(call.arguments, call.call_id, key, parse_tenant(call.arguments), kind)
    return replace(call, arguments=arguments, labels=labels)


def encrypt_answer(answer: Answer, key: DataKey) -> Answer:
    """If the key is gone, so are the values. The outcome must still reach the log, since it may report an effect."""
    head, detail = _split_event_id(answer.event_id)
    event_id = head + _encrypt_text(detail, answer.call_id, key)
    if isinstance(answer, Timeout) or answer.payload in (None, NOT_STARTED_PAYLOAD):
        return replace(answer, event_id=event_id)
    kind = ""
    if answer.outcome is Outcome.FAILURE:
        reason = parse_no_effect_reason(answer.payload)
        if reason.kind is NoEffectKind.DUPLICATE and len(json.loads(answer.payload or b"")) == 1:
            return replace(answer, event_id=event_id)  # it holds only another call's id, which readers follow
        kind = reason.kind.name
    return replace(answer, event_id=event_id, payload=_encrypt_body(answer.payload, answer.call_id, key, None, kind))


def encrypt_fields(fields: Mapping[str, Any], names: Collection[str], ledger: str, key: DataKey) -> dict[str, Any]:
    """Replace each named field of a ledger's entry with a text."""
    present = [name for name in names if fields.get(name) is not None]
    return {
        **fields,
        **{name: key.encrypt_text(json.dumps(fields[name], ensure_ascii=False), ledger) for name in present},
    }


def _split_event_id(event_id: str) -> tuple[str, str]:
    """Return the part that stays plain, and the rest."""
    head = strip_detail(event_id)
    if len(head) == len(event_id) or head.startswith(_CODES_WITH_PLAIN_DETAIL):
        return event_id, ""
    start = len(head) + 1
    if head.startswith(_CODES_WITH_NAME):
        name, separator, _ = event_id[start:].partition(": ")
        start += len(name) + len(separator)
    return event_id[:start], event_id[start:]


def _encrypt_body(body: bytes | None, place: str, key: DataKey, tenant: str | None, kind: str) -> bytes:
    header = parse_header(body)
    if body is None or header is None or header.key_id != key.id:
        return key.encrypt(body, place, tenant=tenant, kind=kind)
    is_authentic = key.secret is None or key.decrypt(body, header, place) is not body
    return body if is_authentic else key.encrypt(body, place, tenant=tenant, kind=kind)


def _encrypt_text(text: str, place: str, key: DataKey) -> str:
    if parse_text_key_id(text) == key.id and (key.secret is None or key.decrypt_text(text, place) not in UNREADABLE):
        return text
    return key.encrypt_text(text, place)


# ---- decrypting ------------------------------------------------------------------------------------------------------


def decrypt_body(body: bytes | None, place: str, get_key: GetKey) -> bytes | None:
    header = parse_header(body)
    return body if body is None or header is None else get_key(header.key_id).decrypt(body, header, place)


def decrypt_text(text: str, place: str, get_key: GetKey) -> str:
    key_id = parse_text_key_id(text)
    return text if key_id is None else get_key(key_id).decrypt_text(text, place)


def has_ciphertext(decision: Decision) -> bool:
    if decision.event is EventType.UNRECOGNIZED:  # a ledger's response
        return False
    dispatch = decision.dispatch
    if dispatch is not None and (is_encrypted(dispatch.arguments) or is_encrypted(dispatch.evidence)):
        return True
    return is_encrypted(decision.payload) or "~enc:" in decision.input.event_id


def decrypt_decision(decision: Decision, get_key: GetKey) -> Decision:
    if not has_ciphertext(decision):
        return decision
    call_id, dispatch, origin = decision.call_id, decision.dispatch, decision.input
    if dispatch is not None:
        arguments = decrypt_body(dispatch.arguments, call_id, get_key)
        dispatch = replace(dispatch, arguments=arguments, evidence=decrypt_body(dispatch.evidence, call_id, get_key))
    if "~enc:" in origin.event_id:
        origin = replace(origin, event_id=_decrypt_event_id(origin.event_id, call_id, get_key))
    return replace(decision, payload=decrypt_body(decision.payload, call_id, get_key), dispatch=dispatch, input=origin)


def decrypt_committed(committed: CommittedDecision, get_key: GetKey) -> CommittedDecision:
    plain = decrypt_decision(committed.decision, get_key)
    return committed if plain is committed.decision else CommittedDecision(plain, *committed[1:])


def decrypt_event(event: Event, get_key: GetKey) -> Event:
    if isinstance(event, ToolCall):
        return decrypt_call(event, get_key)
    if "~enc:" not in event.event_id and not is_encrypted(getattr(event, "payload", None)):
        return event
    event_id = _decrypt_event_id(event.event_id, event.call_id, get_key)
    if isinstance(event, Timeout):
        return replace(event, event_id=event_id)
    return replace(event, event_id=event_id, payload=decrypt_body(event.payload, event.call_id, get_key))


def decrypt_call(call: ToolCall, get_key: GetKey) -> ToolCall:
    if not is_encrypted(call.arguments) or is_ledger_request(call):
        return call
    labels = {name: decrypt_text(value, call.call_id, get_key) for name, value in call.labels.items()}
    return replace(call, arguments=decrypt_body(call.arguments, call.call_id, get_key), labels=labels)


def decrypt_record(record: CallRecord, get_key: GetKey) -> CallRecord:
    if not is_encrypted(record.arguments) and not is_encrypted(record.evidence):
        return record
    arguments = decrypt_body(record.arguments, record.call_id, get_key)
    return replace(record, arguments=arguments, evidence=decrypt_body(record.evidence, record.call_id, get_key))


def decrypt_fields(names: Collection[str], ledger: str, fields: dict[str, Any], get_key: GetKey) -> dict[str, Any]:
    """A field that cannot be read becomes one of `UNREADABLE`, so that readers still see the entry."""
    plain = dict(fields)
    for name in names:
        if isinstance(fields.get(name), str) and parse_text_key_id(fields[name]) is not None:
            text = decrypt_text(fields[name], ledger, get_key)
            plain[name] = text if text in UNREADABLE else json.loads(text)
    return plain


def _decrypt_event_id(event_id: str, call_id: str, get_key: GetKey) -> str:
    return ENCRYPTED_TEXT.sub(lambda match: get_key(match[1]).decrypt_text(match[0], call_id), event_id)
