"""The Kafka log backend: client configuration, readers and producers, error handling, and topic administration."""

from epochfence.errors import require_posix

require_posix()
