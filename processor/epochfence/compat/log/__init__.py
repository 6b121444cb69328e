"""The file logs of earlier releases."""
