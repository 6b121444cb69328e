"""The logged `@signature` of a tool never changes, or an upgrade would look like a changed tool.

The digests come from the code of an earlier version. Never update them.
"""

from decimal import Decimal

from pydantic import create_model

from epochfence.agents import fenced
from epochfence.agents.framework_tools import WrapOptions, make_fenced_stub
from epochfence.agents.tool_options import find_fenced_tool

# The digest covers the model's module, so do not let it depend on the location of this file.
Order = create_model("Order", __module__="shop", item=(str, ...), count=(int, 1))


def buy(order: Order, card: str, tip: Decimal = Decimal("1.50")) -> None: ...


def test_a_tool_with_a_pydantic_model_keeps_its_signature() -> None:
    tool = find_fenced_tool(fenced(undo=None, key=None, unlogged="card")(buy))
    assert tool.parameters.digest == "10cad872"


def test_the_stub_of_a_framework_tool_keeps_its_signature() -> None:
    options = WrapOptions(find_fenced_tool(fenced(undo=None, key=None)(buy)), decorate=lambda tool: tool)
    assert make_fenced_stub("book", options).parameters.digest == "542162ba"
