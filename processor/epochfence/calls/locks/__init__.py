"""Keep calls that change the same data, and their undos, from overwriting each other.

A *resource* is the name of such data. A call *claims* its resources in the log before its tool starts, and holds them
until it has succeeded or is undone. Start at `resources.py`.

For example, two calls change the seat of "booking/7". The second waits for the first, and for its undo if it times out.
"""
