"""Decide which call a request is, so that a repeated request finds its earlier call and the tool runs once.

- An *identity* maps a request to a call_id. Start at `identity.py`.
- A *key* is an identity that the user derives from the arguments. It has one set of arguments.
- A *step* is a unit of an agent's work that is retried as a whole. Its calls have numbered ids.
- A *repeat* is a request that gets the result of an earlier request's call.

For example, `charge(order=42, amount=10)` has the key 42. A second such request is a repeat, also in another process.
`charge(order=42, amount=20)` is refused.
"""
