"""Answers that prove little: a lookup that fails, a slow pattern, and texts at their length limits."""

import pytest

from epochfence.clients.tool_errors.error_texts import reports_timeout
from epochfence.mcp_proxy.client_environment import MASK
from epochfence.mcp_proxy.config import ServerConfig, ToolConfig
from epochfence.mcp_proxy.fence import model_messages
from epochfence.mcp_proxy.fence.lookups import LookupExchange, classify_lookup
from epochfence.mcp_proxy.fence.secret_masking import SecretMasker
from epochfence.mcp_proxy.fence.server_errors import get_error_text, had_no_effect, is_plain_error
from epochfence.mcp_proxy.fence.undo_plan import ToolRequest, get_undo_error
from epochfence.mcp_proxy.transport.messages import ServerResponse
from tests.support.mcp_peers.in_virtual_time import text


def lookup(words, key="A1"):
    """A leading "!" makes the answer an error."""
    return LookupExchange(
        {"key": key}, ServerResponse(text(words.removeprefix("!"), isError=words.startswith("!")), b"")
    )


@pytest.mark.parametrize(
    ("words", "evidence"),
    [
        ("Error: rate limited", "UNKNOWN"),
        ('{"error": "rate limited"}', "UNKNOWN"),
        ('{"error": null, "id": "A1"}', "PRESENT"),
        ("Paket A1 ist unterwegs", "PRESENT"),
        ("Paket fehlt", "ABSENT"),
    ],
)
def test_a_failure_proves_no_effect_although_it_differs_from_the_declared_notice(words, evidence):
    assert classify_lookup("Paket fehlt", lookup(words)).name == evidence


@pytest.mark.parametrize(
    ("answer", "evidence"),
    [
        (text("it is gone", isError=True), "ABSENT"),
        (text("busy", isError=True), "UNKNOWN"),
        (text("gone", resultType="input_required"), "UNKNOWN"),
    ],
)
def test_a_declared_notice_counts_in_an_error_but_not_in_a_question(answer, evidence):
    assert classify_lookup("gone", LookupExchange({}, ServerResponse(answer, b""))).name == evidence


def test_a_pattern_that_times_out_leaves_the_doubt(monkeypatch):
    def times_out(pattern, words, *, fullmatch=False, if_slow=False):
        return pattern is not None and if_slow

    for function in (classify_lookup, had_no_effect, get_undo_error):
        monkeypatch.setattr(f"{function.__module__}.matches", times_out)
    tool = ToolConfig(undo="delete", doubtful="slow", undo_failed="slow", absent="slow")
    assert {classify_lookup("slow", lookup(words)).name for words in ("words", "!words")} == {"UNKNOWN"}
    assert not had_no_effect(lookup("!words").response, tool)
    assert get_undo_error(tool, ToolRequest("delete", {}), lookup("words").response) == "words"


def test_a_question_of_the_server_is_no_effect_only_if_that_is_declared():
    question = ServerResponse(text("", resultType="input_required"), b"")
    assert not had_no_effect(question, ToolConfig())
    assert had_no_effect(question, ToolConfig(harmless="input_required"))


@pytest.mark.parametrize(("edge", "is_timeout"), [(2_000, True), (2_001, False)])
def test_a_timeout_counts_within_2_000_characters_of_either_end(edge, is_timeout):
    for error in ("timed out".rjust(edge).ljust(4_001), "timed out".ljust(edge).rjust(4_001)):
        assert is_plain_error(lookup(f"!{error}").response, ToolConfig()) != is_timeout


@pytest.mark.parametrize(("quotations", "is_timeout"), [(100, False), (101, True)])
def test_up_to_100_quoted_arguments_are_not_taken_for_a_timeout(quotations, is_timeout):
    titles = [f"job {number} timed out" for number in range(quotations)]
    assert reports_timeout(f"cannot add {titles}", {"titles": titles}) == is_timeout


@pytest.mark.parametrize(("secret", "is_masked"), [("abc", False), ("abcd", True), (1234, True), ("true", False)])
def test_a_secret_is_masked_in_answers_from_four_characters_on(secret, is_masked):
    secrets = SecretMasker(ServerConfig(name="s", command=["s"]), ToolConfig(unlogged=["pin"]), None, {"pin": secret})
    assert secrets.mask({"type": secret, "echo": [secret]}) == {"type": secret, "echo": [MASK if is_masked else secret]}


def test_long_errors_answers_and_arguments_are_cut_for_the_model():
    assert get_error_text(lookup("!" + "#" * 1_001).response) == "#" * 1_000
    assert model_messages.format_success_outcome(text("#" * 1_001)["result"]).count("#") == 1_000
    assert ["…" in model_messages.format_outcome_notice("put", "#" * (size - 2), "") for size in (300, 301)] == [
        False,
        True,
    ]


@pytest.mark.parametrize(
    "result", [{"structuredContent": {"id": "A1"}}, {"content": [{"type": "image", "data": "AA"}]}]
)
def test_a_record_without_text_is_not_an_empty_answer(result):
    found = LookupExchange({}, ServerResponse({"result": result}, b""))
    assert classify_lookup("not found", found).name == "PRESENT"


def test_a_lost_connection_of_a_bridge_is_in_doubt():
    assert not is_plain_error(
        ServerResponse({"error": {"code": -32000, "message": "Connection closed"}}, b""), ToolConfig()
    )
    assert not is_plain_error(lookup("!Connection closed").response, ToolConfig())


def test_a_secret_that_contains_another_is_masked_whole_and_other_values_stay():
    plain = {"count": 1234, "password": True, "pairs": [["color", "blue"]]}
    secrets = SecretMasker(
        ServerConfig(name="s", command=["s"]),
        ToolConfig(in_doubt="finish"),
        None,
        plain | {"token": 'ab"cd', "secret": 'ab"cdef'},
    )
    assert secrets.masked_arguments == plain | {"token": MASK, "secret": MASK}
    assert secrets.mask(['ab"cdef', 'ab\\"cd']) == [MASK, MASK]
