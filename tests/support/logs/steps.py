"""A step, and an undo that does nothing, for the tests of call ids."""


def nothing(undo): ...
def step(fence, number=1, **options):
    return fence.step("trip", step=number, tool_call_id="a", **options)
