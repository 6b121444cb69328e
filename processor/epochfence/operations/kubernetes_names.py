"""Names of Kubernetes resources, which must be lowercase DNS subdomains (RFC 1123)."""

import hashlib
import re

_SUBDOMAIN = re.compile(r"[a-z0-9]([a-z0-9-]*[a-z0-9])?(\.[a-z0-9]([a-z0-9-]*[a-z0-9])?)*")
_MAX_LENGTH = 253


def is_kubernetes_name(name: str) -> bool:
    return len(name) <= _MAX_LENGTH and _SUBDOMAIN.fullmatch(name) is not None


def to_hashed_name(text: str) -> str:
    """Return a valid name. Its hash suffix keeps apart texts that differ only in case or punctuation."""
    slug = re.sub("[^a-z0-9]+", "-", text.lower()).strip("-")
    return f"{slug or 'log'}-{hashlib.sha256(text.encode()).hexdigest()[:8]}"
