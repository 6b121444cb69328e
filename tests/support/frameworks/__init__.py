"""One conversation with one fenced tool, in each agent framework: so that one test can ask the same of all."""

import sys
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from epochfence.testing.brokers import skip_or_fail
from tests.support.frameworks.conversation import Conversation

FRAMEWORKS = {
    "langchain": "OnLangChain",
    "pydantic_ai": "OnPydanticAI",
    "openai_agents": "OnOpenAIAgents",
    "mcp": "OnMCP",
    "fastmcp": "OnFastMCP",
}
_PACKAGES = {"openai_agents": "agents", "loop": "anthropic"}
"""Where the module's name is not the extra's."""


def require(framework: str) -> None:
    """Skip the test where the framework is not installed."""
    if find_spec(_PACKAGES.get(framework, framework)) is None:
        skip_or_fail(f"{framework} is not installed: `make setup` brings it")


def python_with_google_adk() -> str:
    """The interpreter of the environment that has Google's ADK. Skips the test where there is none."""
    python = Path(sys.prefix) / "google-adk" / "bin" / "python"
    if not python.exists():
        skip_or_fail("Google's ADK is not installed: `make google-adk` brings it")
    return str(python)


def conversation_on(framework: str, *args: Any, **named: Any) -> Conversation:
    """A new one, or one that goes on. Skips the test where the framework is not installed."""
    require(framework)
    kind = getattr(import_module(f"{__name__}.on_{framework}"), FRAMEWORKS[framework])
    made: Conversation = kind(*args, **named)
    return made
