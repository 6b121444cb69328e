"""The size of transactions and the pauses between them, against the arithmetic of Kafka's quotas in virtual time."""

import pytest

from epochfence.engine.kafka.transaction_size import INITIAL_BYTES, MAX_BYTES, THROTTLE_EXPIRY_S, TransactionPacer

TIMEOUT_S = 10.0


class Broker:
    """Eleven samples of a second. A request over the quota is accepted, and the next one waits."""

    def __init__(self, quota):
        self.quota, self.samples, self.muted_until_s = quota, [], 0.0

    def produce(self, size, now_s):
        """Returns the time of the answer, and the throttle time in it."""
        now_s = max(now_s, self.muted_until_s) + 0.002
        self.samples = [sample for sample in self.samples if now_s - sample[0] < 11]
        if not self.samples or now_s - self.samples[-1][0] >= 1:
            self.samples.append([now_s, 0])
        self.samples[-1][1] += size
        window_s = now_s - self.samples[0][0]
        window_s += max(0, 10 - int(window_s))
        throttle_s = max(0.0, sum(size for _, size in self.samples) / self.quota - window_s)
        self.muted_until_s = now_s + throttle_s
        return now_s, throttle_s


def drain(pace, broker, for_s, partitions=4, now_s=0.0):
    """Work on an endless backlog. Returns the bytes and the duration of each transaction, and the time."""
    transactions, end_s = [], now_s + for_s
    while now_s < end_s:
        began_s = now_s = max(now_s, pace.next_start_s)
        size = pace.limit_bytes
        for _ in range(partitions):
            now_s, throttle_s = broker.produce(size / partitions, now_s)
            pace.on_throttle(throttle_s)
        now_s += 0.02
        pace.on_transaction_end(size, now_s - began_s, now_s)
        transactions.append((size, now_s - began_s))
    return transactions, now_s


@pytest.mark.parametrize("partitions", [1, 4, 24])
@pytest.mark.parametrize("quota", [16 << 10, 256 << 10, 4 << 20])
def test_a_backlog_drains_at_the_rate_of_the_quota_in_transactions_that_fit_their_timeout(quota, partitions):
    pace, broker = TransactionPacer(TIMEOUT_S), Broker(quota)
    _, now_s = drain(pace, broker, 30, partitions)
    transactions, end_s = drain(pace, broker, 600, partitions, now_s)
    assert max(took_s for _, took_s in transactions) < TIMEOUT_S
    assert sum(size for size, _ in transactions) / (end_s - now_s) > 0.75 * quota


def test_without_a_quota_there_is_no_pause_and_the_size_soon_has_its_maximum():
    pace = TransactionPacer(TIMEOUT_S)
    transactions, _ = drain(pace, Broker(float("inf")), 1)
    assert [size for size, _ in transactions[:9]] == [INITIAL_BYTES << doublings for doublings in range(9)]
    assert (pace.limit_bytes, pace.next_start_s, pace.quota_rate) == (MAX_BYTES, 0, None)


def test_the_limit_ends_after_the_quota():
    pace = TransactionPacer(TIMEOUT_S)
    _, now_s = drain(pace, Broker(100_000), 60)
    assert pace.is_slow_under_quota(1_000_000)
    drain(pace, Broker(float("inf")), THROTTLE_EXPIRY_S + 15, now_s=now_s)
    assert (pace.quota_rate, pace.limit_bytes, pace.is_slow_under_quota(MAX_BYTES)) == (None, MAX_BYTES, False)


def test_a_slow_network_makes_transactions_smaller_until_they_are_quick():
    pace, now_s = TransactionPacer(TIMEOUT_S), 0.0
    for _ in range(20):
        took_s = min(TIMEOUT_S, pace.limit_bytes / 10_000)
        now_s += took_s
        pace.on_transaction_end(pace.limit_bytes, took_s, now_s)
    assert pace.limit_bytes / 10_000 < TIMEOUT_S / 2


def test_a_short_throttle_time_gives_only_a_short_pause():
    pace = TransactionPacer(TIMEOUT_S)
    _, now_s = drain(pace, Broker(float("inf")), 1)
    pace.on_throttle(0.005)
    pace.on_transaction_end(100_000, 0.02, now_s)
    assert pace.next_start_s - now_s < 0.2
