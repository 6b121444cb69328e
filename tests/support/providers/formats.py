"""The four formats on the wire. Each reads a request as a history, and writes a reply whole or as a stream of events.

Each reply has a text that ends with its token. So the mock tells its own replies from restored calls.
"""

import base64
import json
import re
from typing import Any

from tests.support.providers.rules import Call, Said

_TOKEN = re.compile(r"t\d{8}")


def _text(content: Any) -> str:
    if isinstance(content, list):
        return "".join(part.get("text") or "" for part in content)
    return content or ""


def _arguments(sent: str | dict) -> dict:
    """A provider takes back the broken JSON that its model has written."""
    try:
        return json.loads(sent) if isinstance(sent, str) else sent
    except ValueError:
        return {}


def _with_tokens(history: list[Said]) -> list[Said]:
    for said in history:
        found = _TOKEN.search(said.text)
        if said.role == "model" and found:
            said.token = found[0]
    return history


class ChatCompletions:
    """Of OpenAI and of Mistral."""

    def tools(self, request: dict) -> list[str]:
        return [tool["function"]["name"] for tool in request.get("tools") or ()]

    def history(self, request: dict) -> list[Said]:
        history = []
        for message in request["messages"]:
            role = {"assistant": "model"}.get(message["role"], message["role"])
            functions = [(call["id"], call["function"]) for call in message.get("tool_calls") or ()]
            calls = [Call(id_, function["name"], _arguments(function["arguments"])) for id_, function in functions]
            if role not in ("system", "developer"):
                history.append(Said(role, _text(message.get("content")), calls, message.get("tool_call_id") or ""))
        return _with_tokens(history)

    def reply(self, request: dict, said: Said, *, streams: bool) -> dict | list:
        message: dict = {"role": "assistant", "content": said.text}
        for index, call in enumerate(said.calls):
            function = {"name": call.name, "arguments": json.dumps(call.arguments)}
            asked = {"index": index, "id": call.id, "type": "function", "function": function}
            message.setdefault("tool_calls", []).append(asked)
        choice = {"index": 0, "finish_reason": "tool_calls" if said.calls else "stop"}
        usage = {"prompt_tokens": 1, "completion_tokens": 1, "total_tokens": 2}
        body = {"id": f"chat-{said.token}", "created": 1, "model": request["model"], "usage": usage}
        if streams:
            return [body | {"object": "chat.completion.chunk", "choices": [choice | {"delta": message}]}]
        return body | {"object": "chat.completion", "choices": [choice | {"message": message}]}


class Responses:
    """Of OpenAI."""

    def tools(self, request: dict) -> list[str]:
        """A tool that comes in the middle of a conversation may be declared there."""
        later = [item for item in request["input"] if item.get("type") == "additional_tools"]
        return [tool["name"] for declares in (request, *later) for tool in declares.get("tools") or ()]

    def history(self, request: dict) -> list[Said]:
        history: list[Said] = []
        for item in request["input"]:
            if item.get("type") == "function_call":
                if not history or history[-1].role != "model":
                    history.append(Said("model"))
                history[-1].calls.append(Call(item["call_id"], item["name"], _arguments(item["arguments"])))
            elif item.get("type") == "function_call_output":
                history.append(Said("tool", _text(item["output"]), answers=item["call_id"]))
            elif item.get("role") in ("user", "assistant"):
                history.append(Said("user" if item["role"] == "user" else "model", _text(item["content"])))
        return _with_tokens(history)

    def reply(self, request: dict, said: Said, *, streams: bool) -> dict | list:
        output = [
            {"type": "function_call", "id": f"fc_{call.id}", "call_id": call.id, "name": call.name}
            | {"arguments": json.dumps(call.arguments), "status": "completed"}
            for call in said.calls
        ]
        text = {"type": "output_text", "text": said.text, "annotations": []}
        message = {"type": "message", "id": f"msg_{said.token}", "role": "assistant", "status": "completed"}
        output.insert(0, message | {"content": [text]})
        usage = {"input_tokens": 1, "output_tokens": 1, "total_tokens": 2}
        usage |= {"input_tokens_details": {"cached_tokens": 0}, "output_tokens_details": {"reasoning_tokens": 0}}
        body = {"id": f"resp_{said.token}", "object": "response", "created_at": 1, "model": request["model"]}
        body |= {"parallel_tool_calls": True, "tool_choice": "auto", "tools": [], "usage": usage}
        whole = body | {"status": "completed", "output": output}
        if not streams:
            return whole
        events = [{"type": "response.created", "response": body | {"status": "in_progress", "output": []}}]
        for index, item in enumerate(output):
            events += self._events_of(item, {"output_index": index, "item_id": item["id"]})
        events.append({"type": "response.completed", "response": whole})
        return [event | {"sequence_number": number} for number, event in enumerate(events)]

    def _events_of(self, item: dict, place: dict) -> list[dict]:
        if item["type"] == "function_call":
            empty = {"arguments": ""}
            delta = {"type": "response.function_call_arguments.delta", "delta": item["arguments"]}
        else:
            empty = {"content": []}
            delta = {"type": "response.output_text.delta", "delta": item["content"][0]["text"]}
            delta |= {"content_index": 0, "logprobs": []}
        added = {"type": "response.output_item.added", "item": item | empty}
        return [event | place for event in (added, delta, {"type": "response.output_item.done", "item": item})]


class Messages:
    """Of Anthropic. Each reply begins with a thinking block."""

    def tools(self, request: dict) -> list[str]:
        return [tool["name"] for tool in request.get("tools") or ()]

    def history(self, request: dict) -> list[Said]:
        history = []
        for message in request["messages"]:
            content = message["content"]
            blocks = [{"type": "text", "text": content}] if isinstance(content, str) else content
            if message["role"] == "assistant":
                calls = [Call(one["id"], one["name"], one["input"]) for one in blocks if one["type"] == "tool_use"]
                history.append(Said("model", _text(blocks), calls))
                continue
            for block in blocks:
                if block["type"] == "tool_result":
                    history.append(Said("tool", _text(block.get("content")), answers=block["tool_use_id"]))
                else:
                    history.append(Said("user", block.get("text", "")))
        return _with_tokens(history)

    def reply(self, request: dict, said: Said, *, streams: bool) -> dict | list:
        uses = [{"type": "tool_use", "id": call.id, "name": call.name, "input": call.arguments} for call in said.calls]
        content = [{"type": "thinking", "thinking": "Hm.", "signature": said.token}]
        content += [{"type": "text", "text": said.text}, *uses]
        stop = {"stop_reason": "tool_use" if uses else "end_turn", "stop_sequence": None}
        usage = {"input_tokens": 1, "output_tokens": 1}
        body = {"id": f"msg_{said.token}", "type": "message", "role": "assistant", "model": request["model"]}
        if not streams:
            return body | stop | {"content": content, "usage": usage}
        events = [{"type": "message_start", "message": body | {"content": [], "usage": usage}}]
        for index, block in enumerate(content):
            events += [event | {"index": index} for event in self._events_of(block)]
        return [*events, {"type": "message_delta", "delta": stop, "usage": usage}, {"type": "message_stop"}]

    def _events_of(self, block: dict) -> list[dict]:
        if block["type"] == "tool_use":
            empty: dict = {"input": {}}
            deltas = [{"type": "input_json_delta", "partial_json": json.dumps(block["input"])}]
        else:
            empty = {name: "" for name in block if name != "type"}
            deltas = [{"type": f"{name}_delta", name: block[name]} for name in empty]
        start = {"type": "content_block_start", "content_block": block | empty}
        middle = [{"type": "content_block_delta", "delta": delta} for delta in deltas]
        return [start, *middle, {"type": "content_block_stop"}]


class GenerateContent:
    """Of Gemini. A call needs no id, so an answer names its tool."""

    def tools(self, request: dict) -> list[str]:
        lists = [declared for tool in request.get("tools") or () for declared in tool.values()]
        return [function["name"] for declared in lists for function in declared]

    def history(self, request: dict) -> list[Said]:
        history = []
        for content in request["contents"]:
            parts = [{name.replace("_", "").lower(): part[name] for name in part} for part in content["parts"]]
            if content["role"] == "model":
                history.append(self._of_model(parts))
                continue
            for part in parts:
                if answer := part.get("functionresponse"):
                    history.append(Said("tool", json.dumps(answer["response"]), answers=answer["name"]))
                else:
                    history.append(Said("user", part.get("text", "")))
        return _with_tokens(history)

    def _of_model(self, parts: list[dict]) -> Said:
        said = Said("model", _text(parts))
        for part in parts:
            if call := part.get("functioncall"):
                signature = part.get("thoughtsignature")
                said.calls.append(Call(call["name"], call["name"], call.get("args") or {}, bool(signature)))
        return said

    def reply(self, request: dict, said: Said, *, streams: bool) -> dict | list:
        parts: list[dict] = [{"functionCall": {"name": call.name, "args": call.arguments}} for call in said.calls]
        if parts:
            parts[0]["thoughtSignature"] = base64.b64encode(str(said.token).encode()).decode()
        content = {"role": "model", "parts": [{"text": said.text}, *parts]}
        usage = {"promptTokenCount": 1, "candidatesTokenCount": 1, "totalTokenCount": 2}
        body = {"candidates": [{"content": content, "finishReason": "STOP", "index": 0}], "usageMetadata": usage}
        body |= {"modelVersion": "gemini-3-pro-preview", "responseId": said.token}
        return [body] if streams else body
