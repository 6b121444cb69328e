"""Programs as docs/guides/fence-your-tools.md shows them, with nothing but the required options.

Chats and a task queue share four tools, one of each kind, on two replicas that crash. Keys are reused with other
arguments, turns are resent, submitted twice and removed, tasks are retried, and a person edits pages.

`plan` draws a scenario, `play` runs it in virtual time, and `judge` compares the `shop` with what each caller was told.
"""
