"""Text utilities: decoding user input, formatting messages, escaping terminal output, masking secrets and writing TOML."""
