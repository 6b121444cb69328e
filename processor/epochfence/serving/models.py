"""The requests and answers of the HTTP API. They check each request, and they generate the OpenAPI document."""

from typing import Annotated, Any, Self

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, JsonValue, model_validator

from epochfence.clients.resolver import MAX_NAME_CHARS
from epochfence.conventions.arguments import MAX_TENANT_BYTES, is_valid_tenant
from epochfence.conventions.relations import RESERVED_LABELS
from epochfence.protocol.events import MAX_LABELS, MAX_TIMEOUT_MS
from epochfence.stories.states import State

MAX_WAIT_MS = 300_000
_TRACE_LABEL_COUNT = 2


def _check_tenant(name: str) -> str:
    if not is_valid_tenant(name):
        raise ValueError(f"a tenant is a text of 1 to {MAX_TENANT_BYTES} bytes that is not blank")
    return name


def _check_arguments(arguments: dict[str, Any]) -> dict[str, Any]:
    if "@tenant" in arguments:
        raise ValueError('"@tenant" is reserved. Pass `tenant` beside the arguments')
    return arguments


def _check_labels(labels: dict[str, str]) -> dict[str, str]:
    if reserved := sorted(
        name for name in labels if name.startswith("~") or name in RESERVED_LABELS - {"conversation"}
    ):
        raise ValueError(f"the label {reserved[0]!r} is reserved")
    return labels


Tenant = Annotated[str, Field(min_length=1), AfterValidator(_check_tenant)]


class _Request(BaseModel):
    model_config = ConfigDict(extra="forbid")


class CallRequest(_Request):
    tool: str = Field(description="The name of a table in the server's config.", examples=["book"])
    arguments: Annotated[dict[str, Any], AfterValidator(_check_arguments)] = Field(
        default_factory=dict, description="The body of the request to the tool."
    )
    timeout_ms: int | None = Field(
        None, strict=True, ge=1, le=MAX_TIMEOUT_MS, description="When the call is given up. Default: `timeout_s`."
    )
    labels: Annotated[dict[str, str], AfterValidator(_check_labels)] = Field(
        default_factory=dict, max_length=MAX_LABELS - _TRACE_LABEL_COUNT, description="Texts to search the log by."
    )
    tenant: Tenant | None = Field(None, description="The customer. The same id under another tenant is another call.")


class Resolution(_Request):
    happened: bool = Field(strict=True, description="Whether the call has had its effect.")
    result: JsonValue = Field(None, description="If it happened: what later requests get as `answer`.")
    by: str = Field(min_length=1, max_length=MAX_NAME_CHARS, description="Who knows, for the audit.")

    @model_validator(mode="after")
    def _check_result(self) -> Self:
        if not self.happened and self.result is not None:
            raise ValueError("a call that did not happen has no result")
        return self


class NoQuery(_Request):
    """A parameter in the wrong place, such as `tenant`, must not be ignored."""


class CallQuery(_Request):
    tenant: Tenant | None = Field(None, description="The tenant with which the call was opened.")


class StateQuery(CallQuery):
    wait_ms: int = Field(0, ge=0, le=MAX_WAIT_MS, description="Wait this long while the call runs or is being undone.")


class Call(BaseModel):
    """A call's state, in the words of the topic `outcomes`."""

    call_id: str
    outcome: State
    answer: JsonValue = Field(description="The tool's body, if the call is done or has failed. JSON is nested.")
    cause: str | None = Field(description="Why the call was given up.")
    tool: str | None = Field(description="Null if the call was cancelled before it opened.")
    tenant: str | None
    incarnation: int | None = Field(description="Tells apart calls that reuse an id after it has expired.")


class Problem(BaseModel):
    """An error, as in RFC 9457."""

    type: str = "about:blank"
    title: str
    status: int
    detail: str
