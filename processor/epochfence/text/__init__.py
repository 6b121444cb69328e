"""Text utilities: decoding input, formatting messages, escaping terminal output, masking secrets, writing TOML."""
