"""Replay a partition: pair each logged decision with its input record and decide that record again.

Three callers share this code and differ in how they treat an inconsistent log: startup recovery fails, `audit verify`
reports it and continues, and `audit what-if` stops.
"""
