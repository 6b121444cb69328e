"""Two replicas of an agent on the log in memory. One of them crashes or pauses before each of its requests."""
