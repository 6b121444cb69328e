"""Track the scope in which a fenced function is called: a step, a model's tool call, another tool or a transaction.

The scope determines the call's id, conversation and parent. For example, `ship()` called inside `with
fence.transaction("order-5")` is undone if the block fails. Start with `call_sites`.
"""
