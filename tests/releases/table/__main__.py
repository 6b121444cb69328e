"""Prints the rows that match the arguments. Exits with 1 if one is worse than on a release."""

import sys

from tests.releases.table.versions import THIS_TREE, complaints, describe, play_table

table = play_table(sys.argv[1:])
if not table[THIS_TREE]:
    sys.exit("no row matches: a row is program/style/in_doubt/fault, such as 'one_write/*/undo/422'")
worse = complaints(table)
for row in table[THIS_TREE]:
    print(describe(table, row, worse.get(row, [])))
print(f"{len(table[THIS_TREE])} rows, {len(worse)} worse than on a release")
sys.exit(1 if worse else 0)
