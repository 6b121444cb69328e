"""Each framework's own clients for the providers, with their defaults, a dummy key and no retries."""

import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any
from unittest.mock import patch

from epochfence.testing.adapter_scenes import Script
from tests.support.providers.mock import Provider, clock_waits_for_sockets

_OFFLINE = {
    "LANGSMITH_TRACING": "false",
    "LITELLM_LOCAL_MODEL_COST_MAP": "True",
    "LITELLM_LOCAL_ANTHROPIC_BETA_HEADERS": "True",
    "DISABLE_AIOHTTP_TRANSPORT": "True",
    "GOOGLE_API_KEY": "none",
    "GOOGLE_GENAI_USE_VERTEXAI": "0",
    "NO_PROXY": "127.0.0.1",
    "no_proxy": "127.0.0.1",
}
_MODELS = {
    "openai": "gpt-5",
    "anthropic": "claude-opus-4-5",
    "mistral": "mistral-large-latest",
    "gemini": "gemini-3-pro-preview",
}
_THINKING = {"type": "enabled", "budget_tokens": 1024}


def _of_langchain(client: str, model: str, url: str) -> Any:
    options = {"model": model, "base_url": url, "api_key": "none"}
    if client == "anthropic":
        from langchain_anthropic import ChatAnthropic

        return ChatAnthropic(**options, max_retries=0, thinking=_THINKING, max_tokens=2048)
    if client == "mistral":
        from langchain_mistralai import ChatMistralAI

        return ChatMistralAI(**options, max_retries=1)
    if client == "gemini":
        from langchain_google_genai import ChatGoogleGenerativeAI

        return ChatGoogleGenerativeAI(**options, max_retries=1)
    from langchain_openai import ChatOpenAI

    return ChatOpenAI(**options, max_retries=0, use_responses_api=client == "openai responses")


def _openai(url: str) -> Any:
    from openai import AsyncOpenAI

    return AsyncOpenAI(base_url=url, api_key="none", max_retries=0)


def _of_pydantic_ai(client: str, model: str, url: str) -> Any:
    if client == "anthropic":
        from anthropic import AsyncAnthropic
        from pydantic_ai.models.anthropic import AnthropicModel
        from pydantic_ai.providers.anthropic import AnthropicProvider

        anthropic = AsyncAnthropic(base_url=url, api_key="none", max_retries=0)
        settings = {"anthropic_thinking": _THINKING, "max_tokens": 2048}
        return AnthropicModel(model, provider=AnthropicProvider(anthropic_client=anthropic), settings=settings)
    if client == "mistral":
        from pydantic_ai.models.mistral import MistralModel
        from pydantic_ai.providers.mistral import MistralProvider

        return MistralModel(model, provider=MistralProvider(base_url=url, api_key="none"))
    if client == "gemini":
        from pydantic_ai.models.google import GoogleModel
        from pydantic_ai.providers.google import GoogleProvider

        return GoogleModel(model, provider=GoogleProvider(base_url=url, api_key="none"))
    from pydantic_ai.models.openai import OpenAIChatModel, OpenAIResponsesModel
    from pydantic_ai.providers.openai import OpenAIProvider

    kind = OpenAIResponsesModel if client == "openai responses" else OpenAIChatModel
    return kind(model, provider=OpenAIProvider(openai_client=_openai(url)))


def _of_openai_agents(client: str, model: str, url: str) -> Any:
    from agents import OpenAIChatCompletionsModel, OpenAIResponsesModel

    if client.startswith("openai"):
        kind = OpenAIResponsesModel if client == "openai responses" else OpenAIChatCompletionsModel
        return kind(model, _openai(url))
    from agents.extensions.models.litellm_model import LitellmModel

    return LitellmModel(f"{client}/{model}", base_url=url, api_key="none")


def _of_google_adk(client: str, model: str, url: str) -> Any:
    if client == "gemini":
        from google.adk.models import Gemini

        return Gemini(model=model, base_url=url)
    from google.adk.models.lite_llm import LiteLlm

    return LiteLlm(f"{client}/{model}", api_base=url, api_key="none", num_retries=0, max_retries=0)


def _of_loop(client: str, model: str, url: str) -> Any:
    if client != "anthropic":
        return client, _openai(url)
    from anthropic import AsyncAnthropic

    return client, AsyncAnthropic(base_url=url, api_key="none", max_retries=0)


_MAKERS: dict[str, Callable[[str, str, str], Any]] = {
    "langchain": _of_langchain,
    "pydantic_ai": _of_pydantic_ai,
    "openai_agents": _of_openai_agents,
    "google_adk": _of_google_adk,
    "loop": _of_loop,
}
CLIENTS = ("openai", "openai responses", "anthropic", "mistral", "gemini")
CLIENTS_OF_LOOPS = ("openai", "openai responses", "anthropic", "mistral")
CLIENTS_OF_ADK = ("gemini", "openai", "anthropic", "mistral")

_in_use: list[Any] = []


@cache
def _provider() -> Provider:
    return Provider()


@cache
def _model_of(framework: str, client: str) -> Any:
    provider = client.split()[0]
    return _MAKERS[framework](client, _MODELS[provider], _provider().url(provider))


@contextmanager
def through(framework: str, client: str) -> Iterator[Provider]:
    """In this block the agents of tests.support.frameworks use a real client. The mock must accept every request."""
    provider = _provider()
    provider.forget()
    with patch.dict(os.environ, _OFFLINE), clock_waits_for_sockets():
        _in_use.append(_model_of(framework, client))
        try:
            yield provider
        finally:
            _in_use.pop()
            assert not provider.refusals, provider.refusals[0]


def real_model(script: Script, tools: Iterable[str]) -> Any:
    """Within `through`, the real client, whose provider follows the script. Otherwise None."""
    if not _in_use:
        return None
    _provider().follow(script, tools)
    return _in_use[-1]
