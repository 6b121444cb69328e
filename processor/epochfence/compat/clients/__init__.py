"""The journals of earlier releases."""
