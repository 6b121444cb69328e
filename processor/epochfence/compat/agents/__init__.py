"""The adapter interface of 0.2.0, and the identities that calls had before 0.4.0."""
