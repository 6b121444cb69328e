"""Text utilities: decoding user input, escaping terminal output, masking secrets and writing TOML."""
