"""Migrations for SQLite logs written by older releases."""
