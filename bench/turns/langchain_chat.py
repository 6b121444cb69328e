"""The chat of chats.py as a LangChain agent."""

from typing import Any

from langchain.agents import create_agent
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage, BaseMessage, HumanMessage
from langchain_core.outputs import ChatGeneration, ChatResult
from langchain_core.tools import tool
from langgraph.checkpoint.memory import InMemorySaver

from bench.turns.chats import book, check_turn, fenced_book, new_id
from epochfence.agents import Fence
from epochfence.agents.langchain import FenceMiddleware


class BookingModel(BaseChatModel):
    """Books the seats that follow the first word of the request, and then replies."""

    @property
    def _llm_type(self) -> str:
        return "booking"

    def bind_tools(self, tools: Any, **options: Any) -> Any:
        return self

    def _generate(self, messages: list[BaseMessage], *arguments: Any, **options: Any) -> ChatResult:
        seats = messages[-1].text.split()[1:] if isinstance(messages[-1], HumanMessage) else []
        calls = [{"name": "book", "args": {"seat": seat}, "id": seat} for seat in seats]
        reply = AIMessage("" if calls else f"reply {new_id()}", tool_calls=calls)
        return ChatResult(generations=[ChatGeneration(message=reply)])

    async def _agenerate(self, messages: list[BaseMessage], *arguments: Any, **options: Any) -> ChatResult:
        return self._generate(messages)


class LangChainChat:
    """The application keeps the full history, until `add_checkpointer` is called."""

    def __init__(self, fence: Fence | None) -> None:
        middleware = [] if fence is None else [FenceMiddleware(fence)]
        booking = tool(book if fence is None else fenced_book)
        self._agent: Any = create_agent(BookingModel(), [booking], middleware=middleware)
        self._conversation = new_id()
        self._messages: list[BaseMessage] = []
        self._after: str | None = None

    async def add_checkpointer(self) -> None:
        """Move the history into a checkpointer. With one from the start, a long chat would take minutes to build."""
        self._agent.checkpointer = InMemorySaver()
        config = {"configurable": {"thread_id": self._conversation}}
        await self._agent.aupdate_state(config, {"messages": self._messages}, as_node="model")

    async def turn(self, calls: int) -> None:
        """A turn in which the model asks for so many calls in one reply."""
        turn = new_id()
        seats = [new_id() for _ in range(calls)]
        messages = [*self._messages, HumanMessage(" ".join([turn, *seats]))]
        config = {"configurable": {"thread_id": self._conversation, "turn": turn, "after": self._after}}
        sent = messages if self._agent.checkpointer is None else messages[-1:]
        self._messages = (await self._agent.ainvoke({"messages": sent}, config))["messages"]
        self._after = turn
        check_turn(seats, len(self._messages) - len(messages))
