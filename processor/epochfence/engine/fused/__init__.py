"""The fused path: a fast path that turns common input records directly into encoded decisions.

The *fold* (`protocol/fold.py`, `protocol/ledgers.py`) is the reference state machine. This package fuses decoding,
deciding and encoding, and must produce identical bytes. Recovery and audits use only the fold, so they cross-check it.

`path.py` drives the steps: `events.py` parses the record, `calls.py` or `ledgers.py` computes the new state, and
`decisions.py` encodes the decision. State changes only at the end, so any step can raise `NeedsSlowPathError` to fall
back to the fold. That happens for invalid records, foreign schemas, the first use of a registry id, integers over 62
bits, and uncommon transitions.

The speed comes from avoiding allocation: no Event or Decision objects are built, buffers are reused, and strings stay
UTF-8 bytes. Both paths keep their state in the same `Partition`, and so share rollback, expiry and storage.

The code is written for mypyc, where `i64` is a machine integer. Interpreted, it is slower than the fold and not used.
"""
