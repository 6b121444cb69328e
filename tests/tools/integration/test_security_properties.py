"""`doctor` asks for transactions through kafka-python, with the TLS and OAuth properties that librdkafka was given."""

import base64
import json
import ssl
import threading
import time
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
import trustme
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, load_pem_private_key

from epochfence.broker import java
from epochfence.errors import UsageError
from epochfence.log.kafka.first_connection import open_admin
from epochfence.log.kafka.open_transactions import CannotAskError, TransactionInspector
from epochfence.settings import load_settings
from tests.chaos.brokers import Brokers
from tests.support.processes.java_program import BUILT
from tests.support.servers.cluster import skip_or_fail

pytestmark = pytest.mark.rotating(files="own servers")

CA = trustme.CA()
STRANGER = trustme.CA().cert_pem.bytes().decode()
BUNDLE = STRANGER + CA.cert_pem.bytes().decode()
SERVER = CA.issue_cert("127.0.0.1")
CLIENT = CA.create_child_ca().issue_cert("client.test")
TLS = {
    "security.protocol": "SASL_SSL",
    "sasl.mechanism": "OAUTHBEARER",
    "ssl.ca.pem": BUNDLE,
    "ssl.certificate.pem": "".join(pem.bytes().decode() for pem in CLIENT.cert_chain_pems),
    "ssl.key.pem": CLIENT.private_key_pem.bytes().decode(),
}
UNSECURED = {"enable.sasl.oauthbearer.unsecure.jwt": True, "sasl.oauthbearer.config": "principal=doctor scope=a,b"}


@pytest.fixture(scope="module")
def bootstrap(tmp_path_factory):
    """A listener that needs a client certificate and a token."""
    directory = tmp_path_factory.mktemp("keys")
    key = load_pem_private_key(SERVER.private_key_pem.bytes(), None)
    pkcs8 = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    (directory / "server.pem").write_bytes(pkcs8 + SERVER.cert_chain_pems[0].bytes())
    CA.cert_pem.write_to_path(directory / "ca.pem")
    module = "org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginModule"
    listener = {
        "sasl.enabled.mechanisms": "OAUTHBEARER",
        "oauthbearer.sasl.jaas.config": f'{module} required unsecuredLoginStringClaim_sub="broker";',
        "ssl.client.auth": "required",
        "ssl.keystore.type": "PEM",
        "ssl.keystore.location": str(directory / "server.pem"),
        "ssl.truststore.type": "PEM",
        "ssl.truststore.location": str(directory / "ca.pem"),
    }
    properties = {f"listener.name.proxied.{name}": value for name, value in listener.items()}
    properties["listener.security.protocol.map"] = "PLAINTEXT:PLAINTEXT,PROXIED:SASL_SSL,CONTROLLER:SASL_PLAINTEXT"
    brokers = Brokers(BUILT.parent / "kafka-with-tls", {1: 0}, properties)
    brokers._proxy_ports[1] = brokers.proxied_port(1)  # no proxy
    try:
        brokers.resolve_jars()
        java.find_java()
    except UsageError as error:
        skip_or_fail(str(error))
    with brokers:
        yield f"127.0.0.1:{brokers.proxied_port(1)}"


@pytest.fixture
def identity_provider():
    """Yield its properties, and the requests that it got."""
    requests = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            form = self.rfile.read(int(self.headers["Content-Length"]))
            requests.append((self.headers["Authorization"], form))
            parts = {"alg": "none"}, {"sub": "doctor", "exp": int(time.time()) + 600}
            token = "".join(
                base64.urlsafe_b64encode(json.dumps(one).encode()).decode().rstrip("=") + "." for one in parts
            )
            body = json.dumps({"access_token": token}).encode()
            self.send_response(200 if self.path == "/token" else 401)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        SERVER.configure_cert(context)
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        oauth = {
            "method": "oidc",
            "token.endpoint.url": f"https://127.0.0.1:{server.server_port}/token",
            "client.id": "doctor",
            "client.secret": "hunter2+/=",
            "scope": "api://kafka/.default+read",
            "extensions": "logicalCluster=one,identityPoolId=two",
        }
        yield {"https.ca.pem": BUNDLE, **{f"sasl.oauthbearer.{name}": value for name, value in oauth.items()}}, requests
        server.shutdown()


def assert_both_clients_connect(bootstrap, kafka):
    settings = load_settings(kafka=TLS | kafka)
    assert list(open_admin(settings, bootstrap).list_topics(timeout=30).brokers) == [1]
    with TransactionInspector(settings, bootstrap) as inspector:
        assert inspector.fetch_max_api_versions(1)


@pytest.mark.parametrize("more", [{}, {"ssl.ca.pem": STRANGER, "enable.ssl.certificate.verification": False}])
def test_certificates_as_text(bootstrap, more):
    assert_both_clients_connect(bootstrap, UNSECURED | more)


def test_a_broker_of_another_authority_is_refused(bootstrap):
    with pytest.raises(CannotAskError):
        TransactionInspector(load_settings(kafka=TLS | UNSECURED | {"ssl.ca.pem": STRANGER}), bootstrap)


@pytest.mark.parametrize("grant", ["client_credentials", "urn:ietf:params:oauth:grant-type:jwt-bearer"])
def test_a_token_is_requested_as_librdkafka_does(bootstrap, identity_provider, grant, tmp_path):
    kafka, requests = identity_provider
    if grant != "client_credentials":
        (tmp_path / "assertion").write_text("a.b.c")
        kafka |= {"sasl.oauthbearer.grant.type": grant, "sasl.oauthbearer.assertion.file": str(tmp_path / "assertion")}
    assert_both_clients_connect(bootstrap, kafka)
    assert requests[0] == requests[1] == requests[-1]


def test_a_refused_token_request_shows_no_secret(bootstrap, identity_provider):
    kafka, _ = identity_provider
    kafka["sasl.oauthbearer.token.endpoint.url"] += "?key=hunter2"
    with pytest.raises(CannotAskError, match=r"^[a-z.]+ returned no token: HTTPError 401$"):
        TransactionInspector(load_settings(kafka=TLS | kafka), bootstrap)
