"""A seeded test of the promise in docs/reference/guarantees.md.

It drives fences by their public API, and never reads the log.

`plan` draws a scenario, `play` runs it on two `replica`s in virtual time, and `judge` compares the `backend` with each
conversation's `history`. `reused_ids`, `bystanders`, `defaults`, `tenants` and `owners` are other kinds of scenario,
with their own judges.
"""
