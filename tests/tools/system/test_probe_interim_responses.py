"""The probe injects its faults at the answer, and never at "100 Continue", which would cut an upload in half."""

import socket
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import boto3
import pytest
from botocore.config import Config

from epochfence import fenced_create, this_call
from epochfence.testing import ProbeCheck, probe_blocking
from epochfence.testing.probing.exchanges import BAD_GATEWAY_RESPONSE, NetworkFault, Traffic

INTERIM = b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 103 Early Hints\r\nLink: </a.css>\r\n\r\n"
FINAL = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"


class ObjectStore(BaseHTTPRequestHandler):
    """Keeps as much of a body as arrives."""

    protocol_version = "HTTP/1.1"

    def do_PUT(self):
        self.server.objects[self.path] = self.rfile.read(int(self.headers["Content-Length"]))
        self.wfile.write(FINAL)

    def do_DELETE(self):
        self.server.objects.pop(self.path, None)
        self.wfile.write(FINAL)


@pytest.fixture
def store(monkeypatch):
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    with ThreadingHTTPServer(("127.0.0.1", 0), ObjectStore) as server:
        server.objects = {}
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


def test_an_upload_with_boto3_passes(store):
    s3 = boto3.client(
        "s3",
        endpoint_url=f"http://127.0.0.1:{store.server_port}",
        aws_access_key_id="test",
        aws_secret_access_key="test",
        region_name="us-east-1",
        config=Config(retries={"total_max_attempts": 1}),
    )

    @fenced_create(undo=lambda undo: s3.delete_object(Bucket="files", Key=undo.uuid), timeout=60, settle=1)
    def upload(text: str) -> None:
        s3.put_object(Bucket="files", Key=this_call().uuid, Body=text.encode())

    report = probe_blocking(upload, {"text": "hello"}, observe=lambda: sorted(store.objects.values()))
    s3.close()

    assert report.ok, report
    assert ProbeCheck.NETWORK_FAULTS in report.passed


@pytest.mark.parametrize("size", [1, 7, 25, 1_000])
@pytest.mark.parametrize("fault", [NetworkFault.RESPONSE_LOST, NetworkFault.BAD_GATEWAY])
def test_the_fault_waits_for_the_final_response_however_the_interim_ones_are_read(size, fault):
    traffic = Traffic(fault, fault_exchange=1)
    with socket.socket() as connection:
        traffic.record_send(connection, "store", b"PUT /a HTTP/1.1\r\n")
        for start in range(0, len(INTERIM), size):
            assert traffic.record_response(connection, INTERIM[start : start + size]) == INTERIM[start : start + size]
        traffic.record_send(connection, "store", b"GET / is what this body says")

        assert traffic.record_response(connection, FINAL) in (None, BAD_GATEWAY_RESPONSE)
    assert len(traffic.exchanges) == 1
