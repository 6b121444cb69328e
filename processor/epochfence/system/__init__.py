"""What the other packages need from Python and the operating system. Nothing here knows of calls or of the log."""
