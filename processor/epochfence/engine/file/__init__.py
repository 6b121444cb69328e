"""The processor for a log in a SQLite file, shared by the clients of one machine.

A client sends an event over a Unix socket (server.py). The event and its decision are committed together (decider.py),
and the decision is broadcast to all clients. The first client starts the processor on demand (background.py).
"""
