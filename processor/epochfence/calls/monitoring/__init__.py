"""What a fence shows to the people on call: its health, its log lines and the figures for its metrics."""
