"""Text that users type (`input.py`), and text that a terminal shows them (`printable.py`)."""
