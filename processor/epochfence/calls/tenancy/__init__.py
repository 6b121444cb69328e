"""Keep apart the *tenants* of one agent: the customers whose results, conversations and undos must not mix.

Acme and Birch each pay their own order 7. Both are paid, and each reads its own receipt.

    what                      rule
    a key, and so its UUID    one per tenant. If the tool is `shared`, one for all, and others only hear "taken"
    locks and equal calls     per tenant, unless the tool is `shared`
    a conversation            belongs to the first tenant that uses it
    a *former call*           was logged before the agent had tenants, and belongs to `former_tenant`. If that is
                              unknown, its key is taken, its conversation is refused, and its undo is escalated

A tenant's *namespace* is what its calls' ids have of it. That is its name, or nothing for a `former_tenant` that keeps
the ids of its former calls. Its locks always have its name, because other agents take them too.

Start at `tenants.py`, which applies the rules to a request. `declaration.py` compares a fence's options with the log,
`owners.py` finds a conversation's owner, and `former_keys.py` finds a key that was used before there were tenants.
`lock_scopes.py` refuses another agent whose locks would miss the tenants'.
"""
