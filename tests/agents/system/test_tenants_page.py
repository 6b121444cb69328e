"""The service of docs/guides/tenants.md, on PostgreSQL."""

from contextlib import suppress

import httpx
import psycopg

from tests.support.logs.file_log import end_processors
from tests.support.markdown import blocks
from tests.support.processes.hosted_programs import Host, programs_of
from tests.support.processes.verbs import ROOT
from tests.support.servers import postgres
from tests.support.servers.ports import free_port
from tests.support.waiting import until


def serve_two_customers(host):
    port = free_port()

    def send(token, method, path, **params):
        url, headers = f"http://127.0.0.1:{port}/chats/1/{path}", {"Authorization": f"Bearer {token}"}
        return httpx.request(method, url, params=params, headers=headers, timeout=100, trust_env=False)

    def refuses_a_stranger():
        with suppress(httpx.TransportError):
            return send("stranger", "POST", "rollback").status_code == 401

    with host.serving("-m", "uvicorn", "service:app", "--host", "127.0.0.1", "--port", str(port)):
        until(refuses_a_stranger, "the server")
        for token, name in [("a", "acme"), ("b", "birch")] * 2:
            paid = send(token, "POST", "payments", request_id="r1", invoice=7, cents=100)
            assert paid.json() == f"{name} has paid invoice 7"
            assert send(token, "PUT", "pages/home", request_id="r2", body=f"of {name}").json() == "written"
        assert send("a", "POST", "payments", request_id="r3", invoice=7, cents=999).status_code == 409
        report = send("a", "POST", "rollback").json()
        assert ("write_page" in report, "birch" in report) == (True, False)


def test_two_customers_never_meet(tmp_path):
    host = Host(tmp_path)
    host.write(programs_of("guides/tenants.md"))
    with postgres.provide() as server:
        url = host.variables["DATABASE_URL"] = server.database().replace("+psycopg", "")
        with psycopg.connect(url, autocommit=True) as database:
            database.execute(blocks((ROOT / "docs/guides/tenants.md").read_text(), "sql")[0])
            database.execute("INSERT INTO customers VALUES ('acme', 'a'), ('birch', 'b')")
            try:
                serve_two_customers(host)
            finally:
                end_processors(tmp_path / "agent.epochfence")
            probe = host.run("-c", "import test_service; test_service.test_write_page()")
            assert probe.returncode == 0, probe.stderr
            assert database.execute("SELECT * FROM pages").fetchall() == [("birch", "home", "of birch")]
            assert database.execute("SELECT customer FROM payments ORDER BY 1").fetchall() == [("acme",), ("birch",)]
