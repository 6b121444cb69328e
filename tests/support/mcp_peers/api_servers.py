"""Four public MCP servers, unmodified, with an `ApiBackend` as their API and the config that the manual gives."""

import json
import re
from pathlib import Path
from typing import Any, NamedTuple

from tests.support.mcp_peers import node_packages
from tests.support.mcp_peers.api_backend import ApiBackend
from tests.support.mcp_peers.mcp_client import Fence, log_in_file

NAME = "launch"


class ApiServer(NamedTuple):
    program: str
    tool: str
    arguments: dict[str, Any]
    server_keys: str = ""
    undo: str = ""
    lookup: str = ""


_SHIPPED_NOTION = (node_packages.ROOT / "examples/mcp/notion.toml").read_text("utf-8")
SERVERS = {
    "notion": ApiServer(
        "@notionhq/notion-mcp-server/bin/cli.mjs",
        "API-post-page",
        {"parent": {"page_id": "home"}, "properties": {"title": [{"text": {"content": NAME}}]}},
        server_keys="".join(re.findall(r"(?m)^(?:failed|harmless|reads) = .*\n", _SHIPPED_NOTION)),
        undo=_SHIPPED_NOTION.partition("[tools.API-post-page]")[2].partition("[tools.")[0],
        lookup="""
            lookup = "API-post-search"
            lookup_arguments = { query = "$.arguments.properties.title[0].text.content" }
            lookup_absent = '.*"results":\\[\\].*'
        """,
    ),
    "gitlab": ApiServer(
        "@zereight/mcp-gitlab/build/index.js",
        "create_label",
        {"project_id": "1", "name": NAME, "color": "red"},
        undo="""
            undo = "delete_label"
            undo_arguments = { project_id = "$.arguments.project_id", label_id = "$.result.json.id" }
            absent = "404"
        """,
        lookup="""
            lookup = "get_label"
            lookup_arguments = { project_id = "$.arguments.project_id", label_id = "$.arguments.name" }
            lookup_absent = "404 Not Found"
        """,
    ),
    # It has no tool that deletes or reads a branch.
    "gitlab-reference": ApiServer(
        "@modelcontextprotocol/server-gitlab/dist/index.js",
        "create_branch",
        {"project_id": "1", "branch": NAME, "ref": "main"},
    ),
    "openapi": ApiServer(
        "@ivotoby/openapi-mcp-server/bin/mcp-server.js",
        "add-label",
        {"name": NAME},
        undo="""
            undo = "drop-label"
            undo_arguments = { id = "$.result.json.id" }
            absent = "status code 404"
        """,
        lookup="""
            lookup = "get-label"
            lookup_arguments = { id = "$.arguments.name" }
            lookup_absent = "status code 404"
        """,
    ),
}
_BY_ID = {"parameters": [{"name": "id", "in": "path", "required": True, "schema": {"type": "string"}}]}
_BODY = {"content": {"application/json": {"schema": {"type": "object", "properties": {"name": {"type": "string"}}}}}}
_OPENAPI = {
    "openapi": "3.0.0",
    "info": {"title": "labels", "version": "1"},
    "paths": {
        "/labels": {"post": {"operationId": "addLabel", "requestBody": _BODY}},
        "/labels/{id}": {
            "get": {"operationId": "getLabel", **_BY_ID},
            "delete": {"operationId": "dropLabel", **_BY_ID},
        },
    },
}


def create_fence(folder: Path, server: ApiServer, backend: ApiBackend, tool_keys: str) -> Fence:
    program = node_packages.packages("api-servers") / "node_modules" / server.program
    variables: dict[str, Any] = {
        "BASE_URL": backend.url,
        "NOTION_TOKEN": "dummy",
        "GITLAB_API_URL": f"{backend.url}/api/v4",
        "GITLAB_PERSONAL_ACCESS_TOKEN": "dummy",
        "GITLAB_DISABLE_VERSION_CHECK": "true",
        "GITLAB_TOOLSETS": "labels",
        "API_BASE_URL": backend.url,
        "OPENAPI_SPEC_INLINE": json.dumps(_OPENAPI),
        **{
            name: ""
            for scheme in ("http", "https", "all", "no")
            for name in (f"{scheme}_proxy", f"{scheme}_proxy".upper())
        },
    }
    tables = f"{server.server_keys}[tools.{server.tool}]\n{tool_keys}"
    return Fence(folder, tables, server=["node", str(program)], **variables, **log_in_file(folder))
