"""The adapter interface of 0.2.0, the identities of calls before 0.4.0, and turns that are known by their texts."""
