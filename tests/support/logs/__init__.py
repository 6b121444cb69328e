"""Events and logs that tests make: in memory, in a file, and in topics."""
