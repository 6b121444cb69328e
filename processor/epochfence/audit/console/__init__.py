"""A read-only web UI that serves the audit pages live. Requires the `console` extra; see docs/guides/operate.md."""
