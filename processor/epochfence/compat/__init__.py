"""What earlier releases wrote or were called. This code applies only to old programs and old data.

A folder here is on the layer of the package with its name: `compat/calls/` may import what `calls/` may, and only
`calls/` uses it. The fold's rule versions, and the aliases in compiled modules, stay in their own files.
"""
