"""Supports rolling upgrades, during which replicas of 0.2.0 or 0.3.0 share the log with this version."""
