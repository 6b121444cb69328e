"""Serialization of protocol values: Avro for the log, JSON Lines for the CLI.

Start with `codec.py`. For example, `encode_event(event)` returns the Kafka record value, and `EventDecoder` reads it
back. The bundled schemas use generated codecs (`compiler.py`); other writers' schemas go through `resolve.py`.
"""
