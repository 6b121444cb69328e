"""Lets a model behind an OpenAI-compatible address play a run."""

import asyncio
import os
from typing import Any

from openai import APIError, AsyncOpenAI

from bench.agent_tasks.episode import Episode
from bench.agent_tasks.run import RunOptions, open_run


async def play_run(options: RunOptions, base_url: str, parallel: int) -> list[str]:
    """Returns the provider's errors. Each leaves its task unfinished."""
    slots = asyncio.Semaphore(parallel)
    errors = []
    async with AsyncOpenAI(base_url=base_url, api_key=os.environ.get("OPENAI_API_KEY") or "unused") as client:
        completions: Any = client.chat.completions  # a slow import, which must not fall into a call's deadline

        async def play(episode: Episode) -> None:
            tools = [
                {
                    "type": "function",
                    "function": {"name": name, "description": each.description, "parameters": each.schema},
                }
                for name, each in episode.functions.items()
            ]
            async with slots:
                while not episode.has_ended:
                    try:
                        response = await completions.create(model=options.model, messages=episode.messages, tools=tools)
                    except APIError as error:
                        errors.append(f"{episode.task.name}: {error}")
                        return
                    await episode.step(response.choices[0].message.to_dict())

        async with open_run(options) as episodes:
            await asyncio.gather(*map(play, episodes))
    return errors
