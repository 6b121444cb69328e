"""The configs of docs/reference/mcp.md load, and the messages that it shows are those of the proxy."""

import re
from pathlib import Path

import pytest

from epochfence.calls.advice.texts import RETRY_WHEN_FREE
from epochfence.mcp_proxy.config import parse_config
from epochfence.mcp_proxy.config_keys import KEYS_BY_TABLE
from epochfence.mcp_proxy.fence import model_messages
from epochfence.mcp_proxy.fence.resources import BLOCKED_MESSAGE
from epochfence.mcp_proxy.transport.messages import ServerResponse
from tests.support.markdown import blocks

ROOT = Path(__file__).resolve().parents[3]
PAGE = (ROOT / "docs/reference/mcp.md").read_text("utf-8")
SERVER = '[server]\nname = "shop"\ncommand = ["shop-server"]\n'
ERROR = "Unexpected end of JSON input"
OTHER_CLIENT = "a client with another environment or directory has used the same key"
NO_TASK = "it is fenced, and a fenced tool cannot run as a task"


def unwrap(text):
    return " ".join(text.split())


def build_messages():
    """What the proxy tells a model in the page's examples."""
    sent = model_messages.format_success_outcome({"content": [{"type": "text", "text": "Sent"}]})
    blocked = model_messages.format_not_started("assign_issue", f"{BLOCKED_MESSAGE}: the call … is running")
    return [
        model_messages.format_still_running("build"),
        model_messages.format_replay_notice("send_mail", is_same_client=True),
        model_messages.format_outcome_notice("send_mail", {"to": "ada"}, sent),
        model_messages.format_repeat_notice("pay"),
        model_messages.format_resend_offer("pay", is_ready=True),
        model_messages.format_duplicate_in_doubt("send_mail", has_key=False, lands_within_s=25),
        model_messages.format_missing_declaration("pay", ServerResponse({"error": {"message": ERROR}}, line=b"")),
        f"{ERROR} {model_messages.PLAIN_ERROR_NOTICE}",
        model_messages.format_retry_after_error("send_mail", ERROR),
        f"{blocked} {RETRY_WHEN_FREE}",
        model_messages.format_ambiguous_account("pay", OTHER_CLIENT, may_run_next=False),
        model_messages.format_not_started("export", NO_TASK),
    ]


@pytest.mark.parametrize("block", blocks(PAGE, "toml"), ids=lambda block: block.partition("\n")[0])
def test_each_config_loads(block):
    config = parse_config(block if block.startswith("[server]") else SERVER + block, Path("fence.toml"))
    assert set(config.tools) == set(re.findall(r"^\[tools\.(\w+)\]", block, re.MULTILINE))


def test_each_message_is_built_by_the_proxy_or_is_in_its_source():
    source = " ".join(path.read_text("utf-8") for path in (ROOT / "processor/epochfence/mcp_proxy").rglob("*.py"))
    source = re.sub(r'"\s*\n\s*f?"', "", source)
    shown = {unwrap(block) for block in blocks(PAGE, "text")}
    built = {unwrap(message) for message in build_messages()}
    assert built - shown == set()
    assert [text for text in (*(shown - built), OTHER_CLIENT, NO_TASK) if text not in source] == []


def test_each_key_of_the_config_is_in_a_table():
    first_cells = " ".join(re.findall(r"^\| (.*?) \|", PAGE, re.MULTILINE))
    keys = {key for table in KEYS_BY_TABLE.values() for key in table} - {"oauth"}  # a table of its own
    assert keys - set(re.findall(r"`(\w+)`", first_cells)) == set()
