"""The scope in which a fenced function is called: a step, a model's tool call, a tool or a transaction."""
