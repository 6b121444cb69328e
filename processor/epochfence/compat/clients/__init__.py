"""Support for journal files created by older releases."""
