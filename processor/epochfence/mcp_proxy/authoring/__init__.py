"""Helps a user to write a config: `check`, `probe`, `serve --observe`, and the warnings about mistakes."""
