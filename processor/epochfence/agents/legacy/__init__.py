"""Support for older releases: the 0.2.0 adapter interface, pre-0.4.0 call ids, and old message texts."""
