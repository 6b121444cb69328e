"""The tools of the tests. No suite collects a test from here."""
