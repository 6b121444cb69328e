"""A chat in the browser whose bookings follow Stop, Edit, Retry and a double submit.

    pip install gradio openai
    export OPENAI_API_KEY=… EPOCHFENCE_LOG=file:chat.epochfence
    python gradio_chat.py

Retry keeps a turn's bookings. A turn that Edit or Undo has removed is rolled back when the next message is sent.
"""

from pathlib import Path
from uuid import uuid4, uuid5

import gradio as gr
from openai import AsyncOpenAI

from epochfence.agents import Fence, SupersededError, fenced_create, this_call
from epochfence.agents.loop import ToolLoop

BOOKINGS = Path("bookings")  # the backend: one file per booking
NO_REPLY = "(No reply yet.)"
SEAT = {"type": "object", "properties": {"seat": {"type": "integer"}}, "required": ["seat"]}
SCHEMAS = [{"type": "function", "function": {"name": "book", "parameters": SEAT}}]


@fenced_create(undo=lambda undo: (BOOKINGS / undo.uuid).unlink(missing_ok=True), timeout=30)
def book(seat: int) -> str:
    BOOKINGS.mkdir(exist_ok=True)
    (BOOKINGS / this_call().uuid).write_text(str(seat))
    return f"seat {seat} is yours"


async def run_turn(loop, messages):
    while True:
        response = await client.chat.completions.create(model="gpt-6.1-sol", messages=messages, tools=SCHEMAS)
        reply = response.choices[0].message
        messages.append(reply.to_dict())
        if not reply.tool_calls:
            await loop.end_turn()
            return reply.content
        for call in reply.tool_calls:
            function = call.function
            text = await loop.call(function.name, function.arguments, response_id=response.id, tool_call_id=call.id)
            messages.append({"role": "tool", "tool_call_id": call.id, "content": text})
        await loop.restore()


async def respond(text, history, chat):
    conversation = chat.setdefault("id", uuid4())
    replies = {one["metadata"]["id"]: str(one["content"]) for one in history if "id" in (one.get("metadata") or {})}
    last = next(reversed(replies), None)
    after = next((answered for answered in reversed(replies) if NO_REPLY not in replies[answered]), None)
    turn = str(uuid5(conversation, f"{last} {text}"))  # the same words at the same place are a retry

    if chat.get("newest") not in (last, turn):
        report = await fence.rollback(str(conversation), after_turn=last)
        gr.Info(f"Bookings cancelled: {len(report.undone)}. Could not be cancelled: {len(report.not_undone)}.")
    chat["newest"] = turn

    messages = [{"role": message["role"], "content": message["content"]} for message in history]
    messages.append({"role": "user", "content": text})
    loop = ToolLoop(fence, str(conversation), messages, [book], turn=turn, after=after, exclusive=True)
    try:
        await loop.restore()
        yield gr.ChatMessage(NO_REPLY, metadata={"id": turn})  # so a stopped turn keeps its id
        yield gr.ChatMessage(await run_turn(loop, messages), metadata={"id": turn})
    except SupersededError:
        # Any further output, or a normal end, would put this run's history back on the page.
        raise gr.Error("A newer message has replaced an unfinished one.", print_exception=False) from None


if __name__ == "__main__":
    client = AsyncOpenAI()
    with gr.Blocks(analytics_enabled=False, fill_height=True) as page:
        state = gr.State({})
        interface = gr.ChatInterface(
            respond, additional_inputs=[state], editable=True, concurrency_limit=None, analytics_enabled=False
        )
        interface.chatbot.clear(dict, outputs=state)  # a new conversation: the old one keeps its bookings
    with Fence.start([book], name="shop") as fence:
        page.launch()
