"""Backward compatibility with the names, APIs and stored data of earlier releases.

Each subpackage shares the import layer of its namesake: `compat/calls/` may import whatever `calls/` may, and only
`calls/` uses it. Older versions of the protocol's rules, and aliases in compiled modules, live outside this package.
"""
