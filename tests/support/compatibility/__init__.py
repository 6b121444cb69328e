"""The compatibility table: ordinary, imperfect programs under backend faults, judged by what their callers see.

    python -m tests.support.compatibility read_back_with_lookup/async/finish/read_404

A row is `program/style/in_doubt/fault`. The command takes patterns with `*`, and prints each matching row's outcome.
Without a pattern it plays the whole table, and prints only the failures.
"""
