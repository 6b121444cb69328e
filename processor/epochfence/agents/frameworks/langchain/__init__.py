"""The internals of `epochfence.agents.langchain`, the adapter for LangChain and LangGraph."""
