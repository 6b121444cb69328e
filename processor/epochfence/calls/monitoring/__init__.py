"""Health checks, log messages and metrics for a running `Fence`."""
