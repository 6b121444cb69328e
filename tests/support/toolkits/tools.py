"""The tools of the table. Only their address is changed, and their client's retries are off, as the manual says.

Each function takes the backend's URL and imports its own toolkit, so that one tool starts quickly.
"""

import json
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

TOOLS = {}


@dataclass
class PublicTool:
    """`arguments`, `delete` and `read` take an order. The last two call public tools too, and return their values."""

    write: Any
    arguments: Callable[[str], dict]
    success: str  # a text that only the result of a success has
    refusal: str  # likewise
    delete: Callable[[str], Any]
    read: Callable[[str], Any]
    drops_status: bool = False  # it returns the body of any response, so the manual asks for a predicate of one's own


def _register(build):
    TOOLS[build.__name__] = build
    return build


def _connect_to_slack(url):
    from slack_sdk import WebClient

    return WebClient("dummy", base_url=f"{url}/slack/", retry_handlers=[])


@_register
def agno_api(url):
    from agno.tools.api import CustomApiTools

    kit = CustomApiTools(base_url=url)
    return PublicTool(
        kit.make_request,
        lambda order: {"endpoint": "orders", "method": "POST", "json_data": {"name": order}},
        success='"status_code": 200',
        refusal='"status_code": 422',
        delete=lambda order: kit.make_request(f"orders/{order}", "DELETE"),
        read=lambda order: kit.make_request("orders"),
    )


@_register
def agno_clickup(url):
    from agno.tools.clickup import ClickUpTools

    kit = ClickUpTools("dummy", "1")
    kit.base_url = url
    return PublicTool(
        kit.create_task,
        lambda order: {"space_name": "shop", "task_name": order, "task_description": "ship it"},
        success='"id"',
        refusal="422 Client Error",
        delete=kit.delete_task,
        read=kit.get_task,
    )


@_register
def agno_discord(url):
    from agno.tools.discord import DiscordTools

    kit = DiscordTools("dummy")
    kit.base_url = url
    return PublicTool(
        kit.send_message,
        lambda order: {"channel_id": "1", "message": order},
        success="sent successfully",
        refusal="422 Client Error",
        delete=lambda order: kit.delete_message("1", order),
        read=lambda order: kit.get_channel_messages("1"),
    )


@_register
def agno_slack(url):
    """Of these toolkits, only Strands can delete a Slack message with a given client."""
    from agno.tools.slack import SlackTools

    kit = SlackTools("dummy")
    kit.client = _connect_to_slack(url)
    return replace(strands_slack_send(url), write=kit.send_message, success='"ok": true')


@_register
def camel_klavis(url):
    from camel.toolkits import KlavisToolkit

    kit = KlavisToolkit(timeout=60)  # with a timeout, camel runs each tool in a new thread
    kit.base_url = url
    return PublicTool(
        kit.create_server_instance,
        lambda order: {"server_name": order, "user_id": "1", "platform_name": "shop"},
        success="'id'",
        refusal="422 Client Error",
        delete=kit.delete_server_instance,
        read=kit.get_server_instance,
    )


@_register
def langchain_post(url):
    from langchain_community.tools.requests.tool import RequestsDeleteTool, RequestsGetTool, RequestsPostTool
    from langchain_community.utilities.requests import TextRequestsWrapper

    options = {"requests_wrapper": TextRequestsWrapper(), "allow_dangerous_requests": True}
    return PublicTool(
        RequestsPostTool(**options),
        lambda order: {"text": json.dumps({"url": f"{url}/orders", "data": {"name": order}})},
        success='"id"',
        refusal="Validation Failed",
        delete=lambda order: RequestsDeleteTool(**options).invoke(f"{url}/orders/{order}"),
        read=lambda order: RequestsGetTool(**options).invoke(f"{url}/orders"),
        drops_status=True,
    )


@_register
def langchain_slack_send(url):
    from langchain_community.tools.slack.get_message import SlackGetMessage
    from langchain_community.tools.slack.send_message import SlackSendMessage

    client = _connect_to_slack(url)
    return replace(
        strands_slack(url),
        write=SlackSendMessage(client=client),
        arguments=lambda order: {"channel": "C1", "message": order},
        success="Message sent",
        read=lambda order: SlackGetMessage(client=client).invoke({"channel_id": "C1"}),
    )


@_register
def langchain_slack_schedule(url):
    from langchain_community.tools.slack.schedule_message import SlackScheduleMessage

    return replace(
        langchain_slack_send(url),
        write=SlackScheduleMessage(client=_connect_to_slack(url)),
        arguments=lambda order: {"channel": "C1", "message": order, "timestamp": "2030-01-01T09:00:00+00:00"},
        success="Message scheduled",
    )


@_register
def llama_index_post(url):
    from llama_index.tools.requests import RequestsToolSpec

    kit = RequestsToolSpec()
    return PublicTool(
        kit.post_request,
        lambda order: {"url_template": f"{url}/orders", "body": {"name": order}},
        success="'id'",
        refusal="Validation Failed",
        delete=lambda order: kit.delete_request(f"{url}/orders/{order}"),
        read=lambda order: kit.get_request(f"{url}/orders"),
        drops_status=True,
    )


@_register
def strands_aws(url):
    """The address is in AWS_ENDPOINT_URL."""
    from strands_tools.use_aws import use_aws

    def use(operation, **parameters):
        request = {"operation_name": operation, "parameters": {"TableName": "orders", **parameters}}
        return {"toolUseId": "1", "input": {"service_name": "dynamodb", **request}}

    return PublicTool(
        use_aws,
        lambda order: {"tool": use("put_item", Item={"id": {"S": order}})},
        success="Success:",
        refusal="ValidationException",
        delete=lambda order: use_aws(use("delete_item", Key={"id": {"S": order}})),
        read=lambda order: use_aws(use("scan")),
    )


@_register
def strands_http(url):
    from strands_tools.http_request import http_request

    def use(method, path):
        return {"toolUseId": "1", "input": {"method": method, "url": url + path, "session_config": {"max_retries": 0}}}

    return PublicTool(
        http_request,
        lambda order: {"tool": use("POST", f"/orders/{order}")},
        success="Status Code: 200",
        refusal="Status Code: 422",
        delete=lambda order: http_request(use("DELETE", f"/orders/{order}")),
        read=lambda order: http_request(use("GET", "/orders")),
    )


@_register
def strands_slack(url):
    from strands_tools import slack

    slack.client = _connect_to_slack(url)
    return PublicTool(
        slack.slack,
        lambda order: {"action": "chat_postMessage", "parameters": {"channel": "C1", "text": order}},
        success="executed successfully",
        refusal="is_archived",
        delete=lambda order: slack.slack("chat_delete", {"channel": "C1", "ts": order}),
        read=lambda order: slack.slack("conversations_history", {"channel": "C1"}),
    )


@_register
def strands_slack_send(url):
    from strands_tools.slack import slack_send_message

    return replace(
        strands_slack(url),
        write=slack_send_message,
        arguments=lambda order: {"channel": "C1", "text": order},
        success="sent successfully",
    )
