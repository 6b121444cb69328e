"""The fencing protocol as pure functions: no clock, randomness or I/O.

Every event gets one decision. Each call has a live epoch, and only a result from that epoch is accepted. For example, a
ToolCall opens epoch 1, a Timeout fences it by starting epoch 2 and dispatching a compensation, and a late Result for
epoch 1 is then rejected as stale.

- `admission` rejects invalid events.
- `fold` decides events about calls, and `ledgers` decides ledger requests.
- `restore` escalates the calls that a restored log has lost track of.
- `partition` holds one partition's records and expires old ones.
- `invariants` checks each state transition.
- `seal` tells readers which decisions are final.

The processor, the CLI, the simulator and the audit all share this code.
"""
