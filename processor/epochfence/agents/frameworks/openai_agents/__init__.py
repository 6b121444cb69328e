"""The internals of `epochfence.agents.openai_agents`, the adapter for OpenAI Agents."""
