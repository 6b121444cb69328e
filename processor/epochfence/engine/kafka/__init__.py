"""The processor's Kafka I/O: fetching records, committing transactions and checking group membership."""
