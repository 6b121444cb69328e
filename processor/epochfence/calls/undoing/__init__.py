"""The undo of one call, from the dispatch of its compensation to the OK.

- `rules`: when the tool's undo runs, as pure functions.
- `compensation`: the steps of a compensation, and the waiting between them.
- `undo_lease`: lets one process at a time run the tool's undo.
"""
