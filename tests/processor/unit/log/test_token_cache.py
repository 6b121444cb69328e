"""One token serves all Kafka clients of a process, also while the token service is down."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from epochfence.errors import ClusterError
from epochfence.log.kafka import oauth_tokens
from epochfence.log.kafka.options import admin_config, reader_config, sender_config
from epochfence.settings import load_settings


class Service:
    """A token service with a clock of its own."""

    def __init__(self):
        self.now_s = 1_000
        self.life_s = 100
        self.requests = 0
        self.is_down = False
        self.answers = threading.Event()
        self.answers.set()

    def time(self):
        return self.now_s

    def token(self):
        self.requests += 1
        self.answers.wait(60)
        if self.is_down:
            raise ConnectionError
        return f"issued at {self.now_s}", self.now_s + self.life_s


@pytest.fixture
def service(monkeypatch):
    service = Service()
    monkeypatch.setattr(oauth_tokens, "time", service)
    monkeypatch.setattr(oauth_tokens, "_RENEWAL_WAIT_S", 60)
    monkeypatch.setattr(oauth_tokens, "resolve_name", lambda name: service.token)
    yield service
    service.answers.set()
    oauth_tokens.get_token_cache.cache_clear()


def token_of(config=reader_config):
    return config(load_settings(token_provider="service:token"), "127.0.0.1:9")["oauth_cb"]("")[0]


@pytest.mark.parametrize(("life_s", "later_s"), [(100, 50), (100, 200), (86_400, 300)])
def test_all_clients_share_a_token_and_its_renewal(service, life_s, later_s):
    service.life_s = life_s
    clients = [admin_config, reader_config, sender_config] * 4
    assert set(map(token_of, clients)) == {"issued at 1000"}
    service.now_s += later_s
    with ThreadPoolExecutor(len(clients)) as pool:
        assert set(pool.map(token_of, clients)) == {f"issued at {service.now_s}"}
    assert service.requests == 2


def test_an_outage_matters_only_after_the_expiry(service):
    token_of()
    service.is_down = True
    service.now_s = 1_090
    assert [token_of(), token_of(), service.requests] == ["issued at 1000", "issued at 1000", 2]
    service.now_s = 1_100
    with pytest.raises(ClusterError, match="has raised ConnectionError"):
        token_of()
    service.is_down = False
    assert token_of() == "issued at 1100"


def test_a_service_that_hangs_holds_up_no_client(service, monkeypatch):
    monkeypatch.setattr(oauth_tokens, "_RENEWAL_WAIT_S", 0.01)
    token_of()
    service.answers.clear()
    service.now_s = 1_080
    assert {token_of() for _ in range(5)} == {"issued at 1000"}
    assert service.requests <= 2
