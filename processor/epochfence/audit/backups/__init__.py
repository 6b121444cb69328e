"""The stored form of a continuous backup, and its reader. `operations/backing_up` writes it.

A *location* is a folder, or a prefix in a bucket. Each run of `epochfence backup` adds a *point*: the offsets at which
the log can be restored, and the objects with the records since the previous point. A point names its *base*, which
says where the history begins. That is the start of the log until pruning moves it to the archive's cut. A base
also has the records of the points that were found damaged.

    points/00/00/00/07.json.gz      written last, and only created
    data/00000007-RANDOM.avro       the new records of point 7
    bases/00000005-RANDOM.json.gz
    snapshots/00000005-RANDOM.avro  `schemas`, `epoch-table`, and records of deleted or lost objects

No object is ever changed. `reading.py` joins a point's objects into an ordinary export.
"""
