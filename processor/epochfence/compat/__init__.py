"""Aliases for the module paths and names of earlier releases, and their Avro schemas.

Code that supports old data or old replicas lives in the package that it serves, in `legacy/` or a `legacy_*.py` file.
"""
