"""The compatibility table: ordinary, imperfect programs under faults, on this tree and on the releases.

    python -m tests.releases.table read_back_with_lookup/async/finish/read_404

A row is `program/style/in_doubt/fault`. The command takes patterns with `*`, and prints each version's outcome.
"""
