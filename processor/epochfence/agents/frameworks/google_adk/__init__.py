"""The internals of `epochfence.agents.google_adk`, the adapter for Google ADK."""
