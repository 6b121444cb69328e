"""A backup's bucket behind a slow or broken link, with object lock, a company's CA or a profile."""

# ruff: noqa: N802 - http.server names the methods

import os
import socket
import ssl
import struct
import sys
import time

import pytest
import trustme

from epochfence.audit.backups import buckets
from epochfence.audit.backups.stores import create_once, open_store
from epochfence.errors import AccessError, ClusterError, UsageError
from tests.support.servers.flaky_bucket import URL, Bucket, serve


def write_and_read(data=b"data"):
    store = open_store(URL)
    assert create_once(store, "object", data)
    assert store.read("object") == data


def test_a_slow_transfer_outlasts_the_timeout(monkeypatch):
    monkeypatch.setattr(buckets, "_STALL_TIMEOUT_S", 1)

    class Slow(Bucket):
        def receive(self):
            time.sleep(1.5)
            return super().receive()

        def transmit(self, data):
            for start in range(0, len(data), 5_000):
                time.sleep(0.05)
                self.wfile.write(data[start : start + 5_000])

    with serve(Slow, monkeypatch):
        write_and_read(bytes(150_000))


def test_a_store_that_is_busy_for_three_seconds_is_waited_for(monkeypatch):
    class Busy(Bucket):
        until_s = None

        def do_PUT(self):
            Busy.until_s = Busy.until_s or time.monotonic() + 3
            if time.monotonic() > Busy.until_s:
                return super().do_PUT()
            self.receive()
            return self.refuse(503, "SlowDown")

    with serve(Busy, monkeypatch):
        write_and_read()


@pytest.mark.parametrize("fault", ["RequestTimeout", "reset", "reset after the write"])
def test_a_broken_upload_is_sent_again(fault, monkeypatch):
    class Broken(Bucket):
        is_first = True

        def do_PUT(self):
            if not Broken.is_first:
                return super().do_PUT()
            Broken.is_first = False
            self.store() if fault == "reset after the write" else self.receive()
            if fault == "RequestTimeout":
                return self.refuse(400, fault)
            self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            return os.close(self.connection.detach())

    with serve(Broken, monkeypatch):
        write_and_read()


def test_a_download_that_breaks_off_is_repeated(monkeypatch):
    class Broken(Bucket):
        is_first = True

        def transmit(self, data):
            if data and Broken.is_first:
                Broken.is_first, data = False, data[:2]
            super().transmit(data)

    with serve(Broken, monkeypatch):
        write_and_read()


def test_an_upload_has_the_checksum_that_object_lock_needs(monkeypatch):
    class Locked(Bucket):
        def do_PUT(self):
            if self.headers["x-amz-checksum-sha256"]:
                return super().do_PUT()
            self.receive()
            return self.refuse(400, "InvalidRequest")

    with serve(Locked, monkeypatch):
        write_and_read()
        monkeypatch.setenv("AWS_REQUEST_CHECKSUM_CALCULATION", "when_required")
        with pytest.raises(ClusterError, match="400 InvalidRequest"):
            write_and_read()


@pytest.fixture
def tls(tmp_path):
    authority, context = trustme.CA(), ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    authority.issue_cert("127.0.0.1").configure_cert(context)
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    return context


def test_a_companys_ca_is_trusted_only_if_it_is_named(tls, tmp_path, monkeypatch):
    monkeypatch.setitem(buckets._RETRIES, "max_retries", 0)
    with serve(Bucket, monkeypatch, tls):
        with pytest.raises(UsageError, match=r"certificate is not trusted.*AWS_CA_BUNDLE"):
            write_and_read()
        monkeypatch.setenv("AWS_CA_BUNDLE", str(tmp_path / "ca.pem"))
        write_and_read()


@pytest.mark.parametrize("region", [None, "us-west-2"])
def test_a_profile_gives_the_credentials_the_region_the_endpoint_and_the_ca(region, tls, tmp_path, monkeypatch):
    pytest.importorskip("boto3")
    signatures = []

    class Recording(Bucket):
        def do_PUT(self):
            signatures.append(self.headers["Authorization"])
            super().do_PUT()

    with serve(Recording, monkeypatch, tls) as server:
        endpoint = f"https://127.0.0.1:{server.server_port}"
        (tmp_path / "config").write_text(
            f"[profile backups]\nregion = eu-west-1\nendpoint_url = {endpoint}\nca_bundle = {tmp_path}/ca.pem\n"
            "aws_access_key_id = dummy-of-profile\naws_secret_access_key = dummy\n"
        )
        for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_ENDPOINT_URL"):
            monkeypatch.delenv(name)
        monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
        monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(tmp_path / "none"))
        monkeypatch.setenv("AWS_PROFILE", "backups")
        if region:
            monkeypatch.setenv("AWS_REGION", region)
        # Before any request, so that a fault here sends none to AWS or to a metadata service.
        settings = open_store(URL)._settings
        assert (settings.config["endpoint"], settings.credential_provider is None) == (endpoint, False)
        write_and_read()
        assert "=dummy-of-profile/" in signatures[0]
        assert f"/{region or 'eu-west-1'}/" in signatures[0]
        monkeypatch.setenv("AWS_PROFILE", "typo")
        with pytest.raises(UsageError, match=r"AWS_PROFILE .*ProfileNotFound"):
            open_store(URL)


@pytest.mark.parametrize(
    ("name", "value", "unset"),
    [
        ("AWS_PROFILE", "backups", []),
        ("AWS_SHARED_CREDENTIALS_FILE", "credentials", []),
        ("AWS_CA_BUNDLE", "missing.pem", []),
        ("AWS_CA_BUNDLE", __file__, []),
        ("AWS_USE_FIPS_ENDPOINT", "true", ["AWS_ENDPOINT_URL"]),
        ("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS", "true", []),
        ("AWS_EC2_METADATA_DISABLED", "true", ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"]),
    ],
    ids=lambda value: "a text file" if value == __file__ else None,
)
def test_a_variable_that_cannot_be_honoured_is_refused_by_name(name, value, unset, monkeypatch):
    monkeypatch.setitem(sys.modules, "obstore.auth.boto3", None)
    with serve(Bucket, monkeypatch):
        monkeypatch.setenv(name, value)
        for other in unset:
            monkeypatch.delenv(other)
        with pytest.raises(UsageError, match=name):
            open_store(URL)  # which sends no request


@pytest.mark.parametrize(
    ("status", "code", "error", "advice"),
    [
        (403, "AccessDenied", AccessError, "permissions"),
        (403, "InvalidObjectState", UsageError, "cold storage"),
        (403, "RequestTimeTooSkewed", UsageError, "clock"),
        (400, "ExpiredToken", AccessError, "credentials"),
        (400, "AuthorizationHeaderMalformed", UsageError, "AWS_REGION"),
        (400, "KMS.DisabledException", ClusterError, "Check the store"),
    ],
)
def test_an_error_quotes_the_code_of_the_store(status, code, error, advice, monkeypatch):
    class Refusing(Bucket):
        def do_GET(self):
            self.refuse(status, code)

    with serve(Refusing, monkeypatch):
        store = open_store(URL)
        for request in (store.list_names, store.read, store.fetch_size):
            with pytest.raises(error, match=f"answered {status} {code}.*{advice}") as raised:
                request("object")
            assert "dummy" not in str(raised.value)


def test_a_refused_deletion_and_a_redirect_do_not_blame_the_network(monkeypatch):
    class Refusing(Bucket):
        def do_GET(self):
            self.refuse(301, "PermanentRedirect")

        def do_POST(self):
            self.receive()
            error = "<Error><Key>log/object</Key><Code>AccessDenied</Code><Message>No</Message></Error>"
            self.answer(200, f"<DeleteResult>{error}</DeleteResult>".encode())

    with serve(Refusing, monkeypatch):
        with pytest.raises(AccessError, match=r"answered AccessDenied.*permissions"):
            open_store(URL).delete(["object"])
        with pytest.raises(UsageError, match=r"redirect.*AWS_REGION"):
            open_store(URL).list_names("")
