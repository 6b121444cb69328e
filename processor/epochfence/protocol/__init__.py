"""The protocol as pure functions: no clock, no randomness, no I/O, and no code of a library.

`admission` rejects events that must not reach a call. `fold` decides all others, and `ledgers` the requests to
ledgers. `partition` keeps the records of one partition and forgets old ones. `invariants` checks each step. `seal` says
which decisions count. The processor, the command line, the simulator and the audit all run this code.
"""
