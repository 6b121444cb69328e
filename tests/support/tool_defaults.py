"""For helpers that build a tool from each test's own options."""

from epochfence import fenced


def fenced_with_defaults(**options):
    """`fenced`, with the required options that the test leaves out. A test's `settle` makes its tool deferred."""
    defaults = {"key": None, "deferred": "settle" in options and options.get("before") is None}
    if options.get("lookup") is not None:
        defaults["settle"] = 10
    return fenced(**defaults | options)
