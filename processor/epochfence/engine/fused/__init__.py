"""The fused path: decides the common events from their fetched bytes to their written bytes.

`protocol/fold.py` and `protocol/ledgers.py` define the rules. This package is a faster way to the same bytes, for the
events that most calls consist of. It hands every other record to the fold: one that is rejected at admission or cannot
be decoded, one of another writer's schema, the first one with each id of a registry, and each row that is not listed in
`calls.py` and `ledgers.py`. A start and an audit use only the fold, so they check what this package has decided.

The layout is what makes it fast:

    fetched bytes --events.py--> EventFields --calls.py, ledgers.py--> new record --decisions.py--> written bytes

- There is no Event, Input, Decision or Dispatch. One `EventFields` and one `DecisionWriter` serve all records.
- An event's texts stay bytes. They are checked to be UTF-8, and those that no decision repeats are not even copied.
- The state stays in the `Partition`, so undo, forgetting and the stores are the same for both paths. An open call is a
  CallRecord. A closed call is its Avro bytes, which `rows.py` checks at a start without decoding them.

`path.py` joins the steps. Nothing changes before the last step, so each earlier one may give up by raising
`UnusualError`. `reading.py` has that exception, and reads Avro's numbers and texts.

The code is written for mypyc. `i64` is a machine integer there, which does not grow, so a number of more than 62 bits
is unusual too. Interpreted, this package is slower than the fold, and a task does not use it.
"""
