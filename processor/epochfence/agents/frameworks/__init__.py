"""The internals of the framework adapters, one package for each. Users import `epochfence.agents.NAME`.

They translate a framework's messages and tool calls for `history`, `identity` and `scope`, which know no framework.
"""
