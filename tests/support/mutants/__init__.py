"""The production code with one thing wrong, and the tests that notice it."""
