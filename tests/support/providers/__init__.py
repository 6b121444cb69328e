"""The real clients of four providers of models, and a strict mock on loopback that answers them."""
