"""Starts the command line, the processor and other programs from a test, and reads what they say."""
