"""Encrypt what calls store, with one key for each tenant, so that destroying a key erases it from every copy.

The processor never needs a key. The setting `keyring` makes `connect` return an `EncryptedConnection`, which takes
plain events and gives plain decisions.

- `keyring`, `sql_keyring`, `opening`, `wrapping`: where the keys are stored, and under which master key.
- `data_key`: the cipher. `records`: which parts of an event or a decision it is applied to.
- `key_cache`: a process's copies of the keys. `key_ledger`: what the log records of them. `keys`: both, checked
  against each other.
- `connection`: the seam for clients. `event_encryptor`, `key_reader`: the same for those without a connection.
- `detection`: whether a connection encrypts.
- `plain_writers`: refuses what a client without a keyring would write to an encrypted log.
"""

from epochfence.clients.encryption.wrapping import KeyWrapper, MasterKeys

__all__ = ["KeyWrapper", "MasterKeys"]
