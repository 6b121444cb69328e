"""`epochfence serve`: planners and tools in any language, over HTTP. It has no protocol logic of its own.

A planner sends `PUT /v1/calls/order-7`. The server opens that call with a `Planner`, and its `ToolGateway` posts the
arguments to the tool's URL. If the call is given up, its `Compensator` posts to the tool's undo URL.

- `config` reads the tools' URLs, and `tool_requests` sends to them through `sender`.
- `models` has the planner's requests and answers, `planning` turns them into calls, and `api` routes them.
- `guard` checks the token and the limits of each request.
- `journals` opens the journal, `status` has the probes and metrics, and `service` starts and stops all of these.
"""
