"""Turns the environment into obstore's arguments. A variable of AWS's own tools is honoured, or refused by name.

obstore reads the endpoint, the region and the credentials from the environment itself, but no file under ~/.aws.
"""

import os
import re
import ssl
from datetime import timedelta
from pathlib import Path
from typing import Any, NamedTuple

from epochfence.errors import UsageError

_CLIENT_OPTIONS = (
    *("allow_http", "allow_invalid_certificates", "disable_system_certificates", "randomize_addresses"),
    *("connect_timeout", "read_timeout", "timeout", "pool_idle_timeout", "pool_max_idle_per_host"),
    *("http1_only", "http2_only", "http2_max_frame_size"),
    *("http2_keep_alive_interval", "http2_keep_alive_timeout", "http2_keep_alive_while_idle"),
    *("proxy_url", "proxy_ca_certificate", "proxy_excludes", "default_content_type", "user_agent"),
)
"""obstore forgets the variables of these options as soon as it is given `client_options`."""
_AWS_ENDPOINTS = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT")
_ENDPOINTS = (*_AWS_ENDPOINTS, "AZURE_ENDPOINT", "AZURE_STORAGE_ENDPOINT")
_PROFILE_VARIABLES = ("AWS_PROFILE", "AWS_DEFAULT_PROFILE", "AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE")
_CREDENTIAL_VARIABLES = (
    "AWS_ACCESS_KEY_ID",
    "AWS_WEB_IDENTITY_TOKEN_FILE",
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI",
    "AWS_SKIP_SIGNATURE",
)
"""Without one of these, obstore asks the instance's metadata service."""
_CREDENTIALS_TTL = timedelta(minutes=8)  # botocore renews credentials at least ten minutes before they expire


class BucketSettings(NamedTuple):
    config: dict[str, Any]
    client_options: dict[str, Any]
    credential_provider: object = None


def read_bucket_settings(prefix: str) -> BucketSettings:
    """`prefix` is that of the store's variables, such as AWS_. Raises UsageError."""
    _validate_variables(prefix)
    options: dict[str, Any] = {name: value for name in _CLIENT_OPTIONS if (value := os.getenv(prefix + name.upper()))}
    if prefix != "AWS_":
        return BucketSettings({}, options)
    _refuse_unsupported_variables()
    variable = _find_variable(*_PROFILE_VARIABLES)
    profile = BucketSettings({}, {}) if variable is None else _load_profile(variable)
    config, options = dict(profile.config), profile.client_options | options
    if path := os.environ.get("AWS_CA_BUNDLE"):
        options["root_certificate"] = _read_certificates(path, "AWS_CA_BUNDLE")
    is_checksum_optional = os.environ.get("AWS_REQUEST_CHECKSUM_CALCULATION", "").lower() == "when_required"
    if not is_checksum_optional and "AWS_CHECKSUM_ALGORITHM" not in os.environ:
        config["checksum_algorithm"] = "SHA256"  # a bucket with object lock takes no upload without one
    return BucketSettings(config, options, profile.credential_provider)


def _find_variable(*names: str) -> str | None:
    return next((name for name in names if os.environ.get(name)), None)


def _is_true(name: str) -> bool:
    return os.environ.get(name, "").lower() == "true"


def _validate_variables(prefix: str) -> None:
    """obstore would panic at these values. A line break is common in a secret that was read from a file."""
    for name, value in os.environ.items():
        if not name.startswith(prefix) or value.lstrip().startswith(("{", "-----BEGIN")):  # a key or a certificate
            continue
        if value != value.strip():
            raise UsageError(f"{name} begins or ends with a space or a line break: remove it")
        if name in _ENDPOINTS and not re.fullmatch(r"https?://\S+", value):
            raise UsageError(f"{name} must begin with https:// or http://: correct it, or unset it")


def _refuse_unsupported_variables() -> None:
    has_endpoint = _find_variable(*_AWS_ENDPOINTS) is not None
    for name in ("AWS_USE_FIPS_ENDPOINT", "AWS_USE_DUALSTACK_ENDPOINT"):
        if _is_true(name) and not has_endpoint:
            raise UsageError(f"{name} is not supported: set AWS_ENDPOINT_URL to that endpoint")
    if _is_true("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS") and has_endpoint:
        raise UsageError("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS is not supported: unset it, or AWS_ENDPOINT_URL")
    if _is_true("AWS_EC2_METADATA_DISABLED") and not _find_variable(*_CREDENTIAL_VARIABLES, *_PROFILE_VARIABLES):
        raise UsageError(
            "AWS_EC2_METADATA_DISABLED rules out the only source of credentials: set AWS_ACCESS_KEY_ID and "
            "AWS_SECRET_ACCESS_KEY, or AWS_PROFILE"
        )


def _load_profile(variable: str) -> BucketSettings:
    """Return the profile's credentials, and those of its settings that no variable overrides."""
    try:
        from botocore.exceptions import BotoCoreError, ClientError
        from botocore.session import Session
        from obstore.auth.boto3 import Boto3CredentialProvider
    except ModuleNotFoundError:
        raise UsageError(
            f"{variable} needs the package boto3: install it, or unset {variable} and set AWS_REGION, "
            "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
        ) from None
    try:
        session = Session()
        provider = Boto3CredentialProvider(session, ttl=_CREDENTIALS_TTL)
        provider()  # so that an expired login is reported here, and not as a store without an answer
        region = os.environ.get("AWS_REGION") or session.get_config_variable("region") or "us-east-1"
        endpoint = session.create_client("s3", region).meta.endpoint_url
        ca_bundle = session.get_config_variable("ca_bundle")
    except (BotoCoreError, ClientError, ValueError) as error:
        # Not its text, which may quote the output of a credential process.
        reason = error.response["Error"]["Code"] if isinstance(error, ClientError) else type(error).__name__
        raise UsageError(
            f"the profile that {variable} selects gives no credentials ({reason}): try `aws sts get-caller-identity`"
        ) from None
    config = {"region": region}
    if not _find_variable(*_AWS_ENDPOINTS) and not _is_true("AWS_VIRTUAL_HOSTED_STYLE_REQUEST"):
        config["endpoint"] = endpoint
    options = {}
    if ca_bundle and not _find_variable("AWS_CA_BUNDLE"):
        options["root_certificate"] = _read_certificates(ca_bundle, f"ca_bundle in the profile of {variable}")
    return BucketSettings(config, options, provider)


def _read_certificates(path: str, setting: str) -> bytes:
    file = Path(path).expanduser()
    try:
        ssl.create_default_context(cafile=file)
        return file.read_bytes()
    except OSError:
        raise UsageError(f"{setting} must name a readable file of PEM certificates, which {path} is not") from None
