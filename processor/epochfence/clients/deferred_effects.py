"""Whether a tool is *deferred*: its backend may answer before the effect exists, as with HTTP 202. No I/O.

The undo of a deferred tool's result runs at once, and again `settle` after the result. Any other runs once, because a
second undo could delete a record that has reused the id, or overwrite a later edit. Only the author knows which is
right, so `@fenced` requires a declaration, and the proxy warns wherever it assumes one.
"""


def is_deferred(declared: bool | None, *, has_settle: bool, has_before: bool) -> bool:
    """`has_settle` says that the tool sets a `settle` of its own, above 0.

    A tool with `before` must wait until its write is visible, or the next call's `before` would miss it.
    """
    if declared is not None:
        return declared
    return has_settle and not has_before


def describe_assumption(assumed: bool, *, if_true: str, if_false: str) -> tuple[str, str]:
    """Return the warning for an undeclared tool, and the advice. `if_true` and `if_false` are the lines to add."""
    if assumed:
        risk = f"{if_true} is assumed, so its undo runs twice, and can hit a record that has reused the id"
    else:
        risk = f"{if_false} is assumed, so its undo runs once, and misses an effect that comes after the answer"
    advice = f"add {if_false} if the effect exists when the tool returns, or {if_true} if it may not, as after a 202"
    return risk, advice
