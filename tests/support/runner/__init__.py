"""Runs the tests: the rings, the coverage and the mutation score of `protocol/`, and quick starts of processes."""
