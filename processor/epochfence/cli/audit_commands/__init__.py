"""The subcommands of `epochfence audit`, one per module."""
