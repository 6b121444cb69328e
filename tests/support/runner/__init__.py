"""Runs the tests: the suites, the coverage and the mutation score of `protocol/`, and quick starts of processes."""
