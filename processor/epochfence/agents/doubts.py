"""`fence.in_doubt` and `fence.resolve`: convert between a program's values and those of `calls/resolving.py`."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from epochfence.agents.secret_values import serialize_for_log
from epochfence.agents.tool_options import UNSET, FencedTool
from epochfence.agents.values.answers import LOSSY, NOT_STORED
from epochfence.calls.call_log import parse_json_object
from epochfence.calls.resolving import Doubts
from epochfence.calls.resolving import UnknownCallError as UnknownCallError
from epochfence.clients.bodies import as_bytes
from epochfence.clients.resolver import ContradictionError as ContradictionError
from epochfence.clients.resolver import TooEarlyError as TooEarlyError
from epochfence.conventions.relations import CONVERSATION_LABEL
from epochfence.errors import UsageError, require_type


@dataclass(frozen=True)
class CallInDoubt:
    """A call that may have had an effect, and that no undo will end. `fence.resolve` takes its `call_id`."""

    call_id: str
    uuid: str
    """What the tool got as `this_call().uuid`."""
    tool: str
    arguments: dict[str, Any]
    conversation: str | None
    lands_until_ms: int = field(compare=False)
    """Until this time, in milliseconds since 1970, its request can still take effect."""


async def fetch_calls_in_doubt(
    doubts: Doubts, tools: Mapping[str, FencedTool], conversation: str | None
) -> list[CallInDoubt]:
    """`tools` are keyed by their names in the log."""
    return [
        CallInDoubt(
            call_id=call.call_id,
            uuid=uuid,
            tool=tools[call.tool].name,
            arguments=tools[call.tool].by_name(parse_json_object(call.arguments)),
            conversation=conversation or call.labels.get(CONVERSATION_LABEL),
            lands_until_ms=lands_until_ms,
        )
        for call, uuid, lands_until_ms in await doubts.fetch_all(conversation)
    ]


async def send_report(
    doubts: Doubts, tools: Mapping[str, FencedTool], call: str, *, happened: bool, by: str, result: Any
) -> None:
    require_type(str, call=call, example="str(uuid)")
    if type(happened) is not bool:
        raise UsageError(f"happened is {happened!r:.40}: write happened=True or happened=False")
    if not happened and result is not UNSET:
        raise UsageError("a call that did not happen has no result. Remove result=")
    resolver = await doubts.create_resolver(call, by)
    if happened:
        await resolver.happened(_serialize_result(tools[resolver.call.tool], result))
    else:
        await resolver.did_not_happen()


def _serialize_result(tool: FencedTool, result: Any) -> bytes:
    """Every repeat gets this value, so refuse one that the tool could not have returned."""
    if result is UNSET:
        return as_bytes({NOT_STORED: "it was confirmed without a result"})
    codec = tool.parameters.codecs["return"]
    payload, encoded = serialize_for_log(tool, result)
    if NOT_STORED in payload or LOSSY in payload or not codec.accepts(result):
        raise UsageError(f"result= is not what {tool.name} returns. Pass such a value, or leave it out")
    return encoded
