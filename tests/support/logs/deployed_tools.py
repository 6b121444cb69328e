"""Tools whose source changes from one deployment to the next."""

import asyncio
import sys
import types
from contextlib import asynccontextmanager

from epochfence.agents import Fence, ToolChangedError, fenced, this_call
from epochfence.agents.checking import check_tools
from epochfence.agents.values import classes as value_classes

HEAD = """
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from enum import Enum
from typing import Any, NamedTuple
from pydantic import BaseModel, SecretStr, field_serializer, field_validator
"""


@asynccontextmanager
async def release(shop, source, module="app"):
    """One release of an application with the fenced function `tool`. Gives its fence and its module."""
    app = sys.modules[module] = types.ModuleType(module)
    vars(app).update(fenced=fenced, this_call=this_call, ran=shop.started, undone=shop.undone, asyncio=asyncio)
    try:
        exec(HEAD + source, vars(app))
        async with Fence.open([app.tool], connection=shop.cluster.connect(), tenant=None) as fence:
            yield fence, app
    finally:
        del sys.modules[module]
        value_classes._CLASS_BY_NAME.clear()  # the next release is another process


def source(parameters, classes="", undo="undone.append(dict(undo.args))", options="", answer="str", returns="'ok'"):
    return f"""
{classes}
@fenced(undo=lambda undo: {undo}, {options})
async def tool({parameters}) -> {answer}:
    ran.append(dict(locals()))
    return {returns}
"""


async def call(shop, code, *calls, module="app"):
    """Make calls in one step of a release, and return the answer or the refusal of the last."""
    async with release(shop, code, module) as (fence, app):
        with fence.step("trip", step=1, tool_call_id="a"):
            for text in calls:
                try:
                    answer = await eval(text, vars(app))
                except ToolChangedError as refusal:
                    answer = refusal
    return answer


async def roll_back(shop, code, module="app"):
    async with release(shop, code, module) as (fence, _):
        return await asyncio.wait_for(fence.rollback("trip"), 60)


def roles(names):
    """An enum whose members are numbered in their order."""
    return f"Role = Enum('Role', '{names}', module=__name__)\n"


READER, GUEST_AND_READER = roles("READER ADMIN"), roles("GUEST READER ADMIN")


async def checked(shop, code):
    async with release(type(shop)(), code) as (_, app):
        return check_tools([app.tool], shop.cluster)
