"""The routes of the HTTP API, and the status that each error gets."""

import math
from http import HTTPStatus
from typing import Annotated, Any
from urllib.parse import quote, urlencode

from fastapi import APIRouter, FastAPI, Header, Path, Query, Request, Response
from fastapi.exceptions import RequestValidationError
from fastapi.responses import JSONResponse
from starlette.exceptions import HTTPException

from epochfence import __version__
from epochfence.clients.resolver import ContradictionError, TooEarlyError
from epochfence.clients.round_trip import CallConflictError, CallRefusedError, NoSuchCallError
from epochfence.errors import AccessError, EpochfenceError, TenantErasedError, TooLargeError, UsageError
from epochfence.protocol.vocabulary import Reason
from epochfence.serving.guard import PROBLEM_TYPE, Guard, build_problem
from epochfence.serving.models import Call, CallQuery, CallRequest, NoQuery, Problem, Resolution, StateQuery
from epochfence.serving.planning import ForeignCallError, HttpPlanner
from epochfence.serving.status import ServerStatus
from epochfence.stories.states import State

_PROBLEMS = {
    HTTPStatus.BAD_REQUEST: "The body is not JSON.",
    HTTPStatus.UNAUTHORIZED: "The token is missing or wrong.",
    HTTPStatus.NOT_FOUND: "There is no such call, or it has expired.",
    HTTPStatus.METHOD_NOT_ALLOWED: "The path does not take this method.",
    HTTPStatus.REQUEST_TIMEOUT: "The body came too slowly.",
    HTTPStatus.CONFLICT: "The id belongs to a different call, or a report contradicts the call or is too early.",
    HTTPStatus.GONE: "The tenant is erased.",
    HTTPStatus.REQUEST_ENTITY_TOO_LARGE: "The body or the arguments are too large.",
    HTTPStatus.UNPROCESSABLE_ENTITY: "A field is missing or invalid.",
    HTTPStatus.SERVICE_UNAVAILABLE: "The log does not answer, or the server is busy. Repeat it with the same id.",
}
_STATUS_BY_ERROR: dict[type[Exception], HTTPStatus] = {
    NoSuchCallError: HTTPStatus.NOT_FOUND,
    CallConflictError: HTTPStatus.CONFLICT,
    ContradictionError: HTTPStatus.CONFLICT,
    ForeignCallError: HTTPStatus.CONFLICT,
    TenantErasedError: HTTPStatus.GONE,
    TooLargeError: HTTPStatus.REQUEST_ENTITY_TOO_LARGE,
    AccessError: HTTPStatus.SERVICE_UNAVAILABLE,
    CallRefusedError: HTTPStatus.UNPROCESSABLE_ENTITY,
    UsageError: HTTPStatus.UNPROCESSABLE_ENTITY,
}
"""The first match counts. Any other error of ours is the log's."""

CallId = Annotated[str, Path(description="Derive it from the work, as in `order-7`, so that a retry has it too.")]


def create_app(planner: HttpPlanner, token: str, status: ServerStatus) -> FastAPI:
    app = FastAPI(title="epochfence", version=__version__, docs_url=None, redoc_url=None, redirect_slashes=False)
    app.include_router(_route_calls(planner))
    app.add_middleware(Guard, token=token, status=status)
    for error_class in (EpochfenceError, HTTPException, RequestValidationError):
        app.add_exception_handler(error_class, _answer_error)

    @app.get("/ready", include_in_schema=False)
    @app.get("/live", include_in_schema=False)
    async def probe(request: Request) -> Response:
        health = status.ready() if request.url.path == "/ready" else status.live()
        return JSONResponse(health.body, HTTPStatus.OK if health.ok else HTTPStatus.SERVICE_UNAVAILABLE)

    document = app.openapi()
    document["components"]["schemas"]["Problem"] = Problem.model_json_schema()
    document["components"]["securitySchemes"] = {"token": {"type": "http", "scheme": "bearer"}}
    document["security"] = [{"token": []}]
    return app


def _route_calls(planner: HttpPlanner) -> APIRouter:
    content = {PROBLEM_TYPE: {"schema": {"$ref": "#/components/schemas/Problem"}}}
    problems: dict[int | str, dict[str, Any]] = {
        status.value: {"description": text, "content": content} for status, text in _PROBLEMS.items()
    }
    router = APIRouter(prefix="/v1/calls", responses=problems, generate_unique_id_function=lambda route: route.name)

    @router.put("/{call_id:path}", responses={202: {"model": Call, "description": "The call is running."}})
    async def put_call(
        call_id: CallId,
        body: CallRequest,
        response: Response,
        _: Annotated[NoQuery, Query()],
        prefer: Annotated[str, Header(description="`respond-async` returns at once.")] = "",
        traceparent: Annotated[str, Header(description="W3C trace context, which the tool gets too.")] = "",
    ) -> Call:
        """Open the call, and wait until it ends or is given up. A repeat gets the same call."""
        call = await planner.open(call_id, body, traceparent, should_wait="respond-async" not in prefer.lower())
        if call.outcome is State.RUNNING:
            query = "" if body.tenant is None else f"?{urlencode({'tenant': body.tenant})}"
            response.status_code = HTTPStatus.ACCEPTED
            response.headers["Location"] = f"/v1/calls/{quote(call_id, safe='')}{query}"
        return call

    @router.get("/{call_id:path}")
    async def get_call(call_id: CallId, query: Annotated[StateQuery, Query()]) -> Call:
        """Return the call's state."""
        return await planner.fetch(call_id, query.tenant, query.wait_ms)

    @router.post("/{call_id:path}/cancel")
    async def cancel_call(call_id: CallId, query: Annotated[CallQuery, Query()], body: NoQuery | None = None) -> Call:
        """Give a running call up, so that it is undone. A call that is done stays done."""
        return await planner.cancel(call_id, query.tenant)

    @router.post("/{call_id:path}/resolution")
    async def resolve_call(call_id: CallId, query: Annotated[CallQuery, Query()], body: Resolution) -> Call:
        """Report whether a call in doubt happened. A report that is too early gets 409 with `Retry-After`."""
        return await planner.resolve(call_id, query.tenant, body)

    return router


async def _answer_error(request: Request, error: Exception) -> Response:
    if isinstance(error, HTTPException):
        return build_problem(error.status_code, error.detail, error.headers)
    if isinstance(error, RequestValidationError):
        first = error.errors()[0]
        if first["type"] == "json_invalid":
            return build_problem(HTTPStatus.BAD_REQUEST, f"the body is not JSON: {first['ctx']['error']}")
        place = ascii(".".join(map(str, first["loc"])))[1:-1]
        return build_problem(HTTPStatus.UNPROCESSABLE_ENTITY, f"{place:.200}: {first['msg']}")
    if isinstance(error, CallRefusedError) and error.reason is Reason.OVERSIZED:
        return build_problem(HTTPStatus.REQUEST_ENTITY_TOO_LARGE, str(error))
    if isinstance(error, TooEarlyError):
        return build_problem(HTTPStatus.CONFLICT, str(error), {"Retry-After": str(math.ceil(error.retry_after))})
    for error_class, status in _STATUS_BY_ERROR.items():
        if isinstance(error, error_class):
            return build_problem(status, str(error))
    detail = f"the log does not answer, and the call may have run. Repeat the request with the same id. {error}"
    return build_problem(HTTPStatus.SERVICE_UNAVAILABLE, detail, {"Retry-After": "1"})
