"""Real servers for tests, and the tests' ways to them: Kafka, PostgreSQL and a schema registry."""
