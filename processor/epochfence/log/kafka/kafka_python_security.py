"""Translate librdkafka's TLS and SASL properties into kafka-python's options.

A property without a translation is refused, because ignoring it could weaken the connection. Errors name properties,
but never their values.
"""

import base64
import json
import os
import ssl
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import quote

from epochfence.log.kafka.oauth_tokens import get_token_cache

_OPTION_BY_PROPERTY = {
    "security.protocol": "security_protocol",
    "sasl.mechanism": "sasl_mechanism",
    "sasl.mechanisms": "sasl_mechanism",
    "sasl.username": "sasl_plain_username",
    "sasl.password": "sasl_plain_password",
    "ssl.ca.location": "ssl_cafile",
    "ssl.certificate.location": "ssl_certfile",
    "ssl.key.location": "ssl_keyfile",
    "ssl.key.password": "ssl_password",
    "sasl.kerberos.service.name": "sasl_kerberos_service_name",
}
_VERIFICATION = "enable.ssl.certificate.verification"
_CONTEXT_PROPERTIES = {"ssl.ca.pem", "ssl.certificate.pem", "ssl.key.pem", "ssl.crl.location", _VERIFICATION}
"""kafka-python supports these only through an SSLContext."""
_SECURITY_PREFIXES = ("security.", "sasl.", "ssl.")
_OAUTH = "sasl.oauthbearer."
_SYSTEM_CAS = "probe"
_TOKEN_TIMEOUT_S = 10.0
_MAX_RESPONSE_BYTES = 1 << 20


class CannotAskError(Exception):
    """The cluster cannot be queried for its transactions."""


def translate_security_config(kafka: Mapping[str, Any], token_provider: str | None = None) -> dict[str, Any]:
    """Return the options of one short-lived client. Raises CannotAskError, or OSError for an unusable certificate."""
    options: dict[str, Any] = {}
    if token_provider is not None:
        options = {"security_protocol": "SASL_SSL", "sasl_mechanism": "OAUTHBEARER"}
    for name, value in kafka.items():
        if name in _OPTION_BY_PROPERTY:
            options[_OPTION_BY_PROPERTY[name]] = value.upper() if name == "security.protocol" else value
        elif name == "ssl.endpoint.identification.algorithm":
            options["ssl_check_hostname"] = str(value).lower() == "https"
        elif name.startswith(_SECURITY_PREFIXES) and not name.startswith(_OAUTH) and name not in _CONTEXT_PROPERTIES:
            raise _unsupported_error(name)
    ca_location = kafka.get("ssl.ca.location")
    if kafka.keys() & _CONTEXT_PROPERTIES or ca_location == _SYSTEM_CAS or (ca_location and Path(ca_location).is_dir()):
        options["ssl_context"] = _build_ssl_context(kafka, options.get("ssl_check_hostname", True))
    if token_provider is not None:
        cache = get_token_cache(token_provider)
        options["sasl_oauth_token_provider"] = _adapt_tokens(lambda: cache()[0], {})
    elif callback := kafka.get("oauth_cb"):  # a client's config has its token_provider in this form
        options["sasl_oauth_token_provider"] = _adapt_tokens(lambda: callback("")[0], {})
    elif options.get("sasl_mechanism") == "OAUTHBEARER":
        oauth = {name.removeprefix(_OAUTH): str(value) for name, value in kafka.items() if name.startswith(_OAUTH)}
        if oauth.get("method", "").lower() == "oidc":
            token = _fetch_oidc_token(oauth, _load_cas(kafka, "https"))
            extensions = _parse_pairs(oauth.get("extensions", ""), ",")
        else:
            token, extensions = _build_unsecured_token(_parse_pairs(oauth.get("config", ""), " "))
        options["sasl_oauth_token_provider"] = _adapt_tokens(lambda: token, extensions)
    return options


def _unsupported_error(name: str) -> CannotAskError:
    return CannotAskError(f"{name} under [kafka] cannot be used for it")


# ---- TLS ------------------------------------------------------------------------------------------------------------


def _load_cas(kafka: Mapping[str, Any], prefix: str) -> ssl.SSLContext:
    """`prefix` is `ssl` for the brokers, and `https` for the token endpoint."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    location = kafka.get(f"{prefix}.ca.location") or _SYSTEM_CAS
    if pem := kafka.get(f"{prefix}.ca.pem"):
        context.load_verify_locations(cadata=pem.encode("ascii", "ignore").decode())  # comments may not be ASCII
    elif location == _SYSTEM_CAS:
        context.load_default_certs()
    elif Path(location).is_dir():
        context.load_verify_locations(capath=location)
    else:
        context.load_verify_locations(cafile=location)
    return context


def _build_ssl_context(kafka: Mapping[str, Any], check_hostname: bool) -> ssl.SSLContext:
    context = _load_cas(kafka, "ssl")
    context.check_hostname = check_hostname
    if str(kafka.get(_VERIFICATION)).lower() in ("false", "f", "0"):
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    if revocation_list := kafka.get("ssl.crl.location"):
        context.load_verify_locations(cafile=revocation_list)
        context.verify_flags |= ssl.VERIFY_CRL_CHECK_LEAF
    with _open_as_path(kafka, "ssl.certificate") as certificate, _open_as_path(kafka, "ssl.key") as key:
        if certificate:
            context.load_cert_chain(certificate, key, str(kafka.get("ssl.key.password", "")))  # None would prompt
    return context


@contextmanager
def _open_as_path(kafka: Mapping[str, Any], name: str) -> Iterator[str | None]:
    """Python loads a key only from a path. A pipe has one, and keeps the key off the disk."""
    if not (pem := kafka.get(f"{name}.pem")):
        yield kafka.get(f"{name}.location")
        return
    reader, writer = os.pipe()
    try:
        os.set_blocking(writer, False)  # raise if the text does not fit, since nobody reads yet
        with os.fdopen(writer, "w", encoding="utf-8") as pipe:
            pipe.write(pem)
        yield f"/dev/fd/{reader}"
    finally:
        os.close(reader)


# ---- OAUTHBEARER ----------------------------------------------------------------------------------------------------


def _adapt_tokens(get_token: Callable[[], str], extensions: dict[str, str]) -> Any:
    from kafka.net.sasl.oauth import AbstractTokenProvider

    methods = {"token": lambda self: get_token(), "extensions": lambda self: extensions}
    return type("Tokens", (AbstractTokenProvider,), methods)()


def _parse_pairs(text: str, separator: str) -> dict[str, str]:
    pairs = (pair.strip().partition("=") for pair in text.split(separator))
    return {name: value for name, _, value in pairs if name}


def _fetch_oidc_token(oauth: Mapping[str, str], context: ssl.SSLContext) -> str:
    """Request a token with client credentials (KIP-768), or with a ready-made assertion (KIP-1139)."""
    from http.client import HTTPException
    from urllib.request import Request, urlopen

    if oauth.get("metadata.authentication.type", "none") != "none":
        raise _unsupported_error(f"{_OAUTH}metadata.authentication.type")
    url = oauth.get("token.endpoint.url", "")
    if not url.lower().startswith(("https://", "http://")):
        raise _unsupported_error(f"{_OAUTH}token.endpoint.url")
    request = Request(url, headers={"Accept": "application/json"})
    form = {"grant_type": oauth.get("grant.type", "client_credentials")}
    if form["grant_type"] == "client_credentials":
        names = "client.id", "client.secret"
        credentials = ":".join(oauth.get(name) or oauth.get(f"client.credentials.{name}", "") for name in names)
        request.add_unredirected_header("Authorization", f"Basic {base64.b64encode(credentials.encode()).decode()}")
    elif "assertion.file" in oauth:
        form["assertion"] = Path(oauth["assertion.file"]).read_text("utf-8").strip()
    else:  # the standard library cannot sign an assertion
        raise _unsupported_error(f"{_OAUTH}assertion.private.key.*")
    if scope := oauth.get("scope"):
        form["scope"] = quote(scope, safe="") if "assertion" in form else scope  # librdkafka escapes it only there
    data = "&".join(map("=".join, form.items()))
    try:
        with urlopen(request, data.encode(), _TOKEN_TIMEOUT_S, context=context) as response:
            body = json.loads(response.read(_MAX_RESPONSE_BYTES))
        return str(body["access_token" if "access_token" in body else "id_token"])
    except (OSError, HTTPException, ValueError, KeyError, TypeError) as error:
        reason = f"{type(error).__name__} {getattr(error, 'code', '')}".strip()  # its text may quote the URL
        raise CannotAskError(f"{_OAUTH}token.endpoint.url returned no token: {reason}") from None


def _build_unsecured_token(config: Mapping[str, str]) -> tuple[str, dict[str, str]]:
    """Return the token and the SASL extensions of `enable.sasl.oauthbearer.unsecure.jwt`."""
    if "principal" not in config:
        raise _unsupported_error(f"{_OAUTH}config")
    now_s = int(time.time())
    claims: dict[str, Any] = {"iat": now_s, "exp": now_s + int(config.get("lifeSeconds", 3600))}
    claims[config.get("principalClaimName", "sub")] = config["principal"]
    if "scope" in config:
        claims[config.get("scopeClaimName", "scope")] = config["scope"].split(",")
    parts = (base64.urlsafe_b64encode(json.dumps(part).encode()).rstrip(b"=") for part in ({"alg": "none"}, claims))
    prefix = "extension_"
    extensions = {name.removeprefix(prefix): value for name, value in config.items() if name.startswith(prefix)}
    return b".".join(parts).decode() + ".", extensions
