"""Which of librdkafka's lines mean that a request may still be under way on a connection that has gone."""

import pytest

from epochfence.engine.kafka.transactions import ConnectionWatch

FORMAT = "%s [%s] %s"


@pytest.mark.parametrize(
    ("facility", "said", "is_lost"),
    [
        ("FAIL", "TxnCoordinator: h:1: Disconnected: connection closed by peer (after 150ms in state UP)", True),
        ("FAIL", "h:1/1: 1 request(s) timed out: disconnect (average rtt 1.0ms) (after 60099ms in state UP)", True),
        ("FAIL", "h:1/1: Receive failed: Connection reset by peer (after 7ms in state UPDATE)", True),
        ("FAIL", "h:1/1: something of a later version", True),
        ("REQTMOUT", "h:1/1: Timed out EndTxnRequest in flight (after 9903ms, timeout #0)", True),
        ("FAIL", "h:1/1: Connect to ipv4#h:1 failed: Connection refused (after 0ms in state CONNECT)", False),
        ("FAIL", "h:1/1: Disconnected (after 2ms in state APIVERSION_QUERY)", False),
        ("GETPID", "Failed to acquire transactional PID from broker h:1/1: retrying", False),
    ],
)
def test_a_lost_connection_is_told_from_one_that_never_was(facility: str, said: str, is_lost: bool) -> None:
    watch = ConnectionWatch()
    watch.log(20, FORMAT, facility, "rdkafka#producer-1", f"[thrd:h:1/1]: {said}")
    assert (watch.replace_reason is not None) is is_lost
