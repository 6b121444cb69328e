"""A `token_provider` for Kafka's validator of unsecured tokens."""

import base64
import json
import os
import time


def token():
    expires_s = int(time.time()) + int(os.environ.get("TOKEN_VALID_S", "3600"))
    parts = {"alg": "none"}, {"sub": "team", "exp": expires_s}
    encoded = (base64.urlsafe_b64encode(json.dumps(part).encode()).decode().rstrip("=") for part in parts)
    return ".".join([*encoded, ""]), expires_s * 1000
