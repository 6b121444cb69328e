"""The tools of the tests. No ring collects a test from here."""
