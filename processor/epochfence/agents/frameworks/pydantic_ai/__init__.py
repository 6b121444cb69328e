"""The internals of `epochfence.agents.pydantic_ai`, the adapter for Pydantic AI."""
