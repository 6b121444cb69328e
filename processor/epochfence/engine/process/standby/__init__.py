"""Warm standbys: a worker keeps *copies* of the tables that it may inherit, so that a failover loads nothing.

Say worker `a` owns partitions 0 and 1, and `b` owns 2 and 3. Then `a` also reads `epoch-table` for 2 and 3. When `b`
leaves, `a` *promotes* these copies: it reads their last rows, and `Recovery` checks them like any loaded table. When
`b` returns, `a` *demotes* its state of 2 and 3 to copies again.

A copy is only a head start. It writes nothing to Kafka, and after any doubt it is dropped and loaded again.

    placement.py    which partitions a worker copies
    table_copy.py   one copy, in memory or on disk
    follower.py     the thread that keeps the copies current
    topic_facts.py  the id and settings of the topic that it reads
    peers.py        the thread that lists the group's members, and aborts the transaction of one that has left
    readers.py      open consumers for the short reads of a rebalance
    service.py      starts and stops all of these, and warms a new worker up
"""
