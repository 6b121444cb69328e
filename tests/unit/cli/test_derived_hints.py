"""Hints about settings and config values that are valid but probably unintended."""

import pytest

from epochfence.mcp_proxy.authoring import drafts, suspect_arguments
from epochfence.mcp_proxy.config import ToolConfig
from epochfence.mcp_proxy.transport.tool_hints import ListedTool


@pytest.mark.parametrize(("path", "count"), [("$.before", 1), ("$.result", 1), ("$.before.text", 0)])
def test_whole_result_as_an_argument(path, count):
    table = ToolConfig(before="get", undo="set", undo_arguments={"value": path})
    assert len(list(suspect_arguments.find_suspect_names(table, ListedTool("set")))) == count


def test_only_the_drafted_finish_line_counts_as_left_over():
    text = f'[tools.a]\n{drafts.FINISH_LINE}\n[tools.b]\nin_doubt = "finish"\n'
    assert drafts.has_finish_line(text, "a")
    assert not drafts.has_finish_line(text, "b")
