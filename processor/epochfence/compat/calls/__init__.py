"""Rolling upgrades: replicas of 0.2.0 and 0.3.0 on the same log."""

import epochfence.calls  # noqa: F401 - it imports the modules here, so it must begin to load before them
