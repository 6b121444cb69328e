"""Decides which calls of a fenced function are the same call."""
