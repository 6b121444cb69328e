"""Which answers of a server mean that a call had no effect."""

import pytest

from epochfence.mcp_proxy.config import ToolConfig
from epochfence.mcp_proxy.fence.server_errors import had_no_effect, is_plain_error
from epochfence.mcp_proxy.transport.messages import ServerResponse, TransportFault, build_fault_error

CAREFUL = ToolConfig(harmless="sold out")
TYPESCRIPT = "MCP error -32602: "
BEFORE_THE_TOOL = [
    TYPESCRIPT + "Input validation error: Invalid arguments for tool book: seat is required",
    TYPESCRIPT + "Invalid arguments for tool book: seat is required",
    TYPESCRIPT + "Tool book not found",
    TYPESCRIPT + "Tool book disabled",
    "Error executing tool book: 1 validation error for bookArguments\nseat\n  Field required",
    "Input validation error: 'seat' is a required property",
    "Unknown tool: book",
]
AFTER_AN_EFFECT = [
    TYPESCRIPT + "Output validation error: Tool book has an output schema but no structured content was provided",
    TYPESCRIPT + "Invalid tools/call result: content is required",
    TYPESCRIPT + "Elicitation response content does not match requested schema: seat is required",
    "MCP error -32601: Method not found",
    "Error executing tool book: 1 validation error for BookingResponse\nid\n  Field required",
    "Output validation error: 'id' is a required property",
]


def as_result(said: str) -> ServerResponse:
    return ServerResponse({"id": 1, "result": {"isError": True, "content": [{"type": "text", "text": said}]}}, b"")


def as_error(said: str) -> ServerResponse:
    code = -32601 if "-32601" in said else -32602
    return ServerResponse({"id": 1, "error": {"code": code, "message": said}}, b"")


@pytest.mark.parametrize("said", BEFORE_THE_TOOL)
def test_a_refusal_of_the_input_proves_that_the_tool_never_ran(said: str) -> None:
    assert had_no_effect(as_result(said), CAREFUL)
    assert had_no_effect(as_error(said), CAREFUL)
    assert had_no_effect(as_error(said.removeprefix(TYPESCRIPT)), CAREFUL)


@pytest.mark.parametrize("said", AFTER_AN_EFFECT)
def test_an_error_that_a_tool_may_cause_after_its_effect_proves_nothing(said: str) -> None:
    assert not had_no_effect(as_result(said), CAREFUL)
    assert not had_no_effect(as_error(said), CAREFUL)


def test_a_tool_may_miss_a_tool_of_its_own() -> None:
    assert not had_no_effect(as_result("Tool hammer not found"), CAREFUL)


@pytest.mark.parametrize(
    ("tool", "said", "did_nothing"),
    [
        (ToolConfig(), "it exists already", False),
        (ToolConfig(doubtful="gateway"), "it exists already", False),
        (ToolConfig(doubtful="gateway"), "bad gateway", False),
        (CAREFUL, "sold out", True),
        (CAREFUL, "it exists already", False),
        (ToolConfig(harmless=r"^(\w+\s?)+ not found$"), "a pattern that backtracks is stopped here and then.", False),
    ],
)
def test_an_error_did_nothing_only_if_the_config_says_so(tool: ToolConfig, said: str, did_nothing: bool) -> None:
    assert had_no_effect(as_result(said), tool) is did_nothing
    assert had_no_effect(as_error(said), tool) is did_nothing


@pytest.mark.parametrize("code", [-32020, -32022])
def test_a_refusal_of_the_protocol_is_never_an_effect(code: int) -> None:
    assert had_no_effect(ServerResponse({"error": {"code": code, "message": "no"}}, b""), ToolConfig(doubtful=""))


def test_an_error_on_the_way_is_not_the_servers_answer() -> None:
    assert had_no_effect(
        ServerResponse(build_fault_error(1, TransportFault.SIGN_IN, "401"), b""), ToolConfig(doubtful="")
    )
    assert not had_no_effect(ServerResponse(build_fault_error(1, TransportFault.LOST, "sold out"), b""), CAREFUL)
    assert not had_no_effect(as_error("MCP error -32001: Request timed out"), ToolConfig())


def test_a_normal_answer_may_be_a_refusal() -> None:
    answer = ServerResponse({"result": {"content": [{"type": "text", "text": "Error: it exists"}]}}, b"")
    assert had_no_effect(answer, ToolConfig(refused="^Error"))
    assert not had_no_effect(answer, ToolConfig())


@pytest.mark.parametrize(
    "error",
    [
        "The wait for the machine timed out",
        "Error: timeout",
        "Command timeout after 5s",
        "timeout of 5000ms exceeded",
        "httpx.ReadTimeout",
        "TimeoutError()",
        "read ETIMEDOUT",
        "4 DEADLINE_EXCEEDED",
        "API error: Gateway Time-out",
        "Request failed with status code 504",
        "The job did not finish within 30 seconds",
        "Error executing tool create: ",
        pytest.param("output\n" * 2000 + "timed out", id="after long output"),
    ],
)
def test_a_servers_own_timeout_is_in_doubt_unless_it_is_declared_harmless(error: str) -> None:
    for answer in (as_result(error), as_error(error)):
        assert not is_plain_error(answer, ToolConfig(), arguments={"timeout": 5, "label": "timed out"})
        assert not is_plain_error(answer, ToolConfig(doubtful="another error"))
        assert had_no_effect(answer, ToolConfig(harmless=".*"))


@pytest.mark.parametrize(
    ("error", "argument"),
    [
        ("ENOENT: no such file 'notes/timeout/a.txt'", "a.txt"),
        ("cannot open timeout.txt", ""),
        ("no match for:\nraise TimeoutError('timed out')", "raise TimeoutError('timed out')"),
        ("label 'timed out' exists", "timed out"),
        ("cannot rename 'notes/timed-out'", "timed-out"),
        ("Entity with name Request timeout not found", "Request timeout"),
        ("no such column: timeout", "UPDATE jobs SET timeout = 1"),
        ("timeout must be positive", ""),
        ("Invalid value for timeout", ""),
        ("issue 504 not found", ""),
    ],
)
def test_an_ordinary_error_may_mention_a_timeout(error: str, argument: str) -> None:
    assert is_plain_error(as_result(error), ToolConfig(), arguments={"edits": [{"text": argument}]})
