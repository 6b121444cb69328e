"""The backoff and the bounded cache."""

from itertools import islice

from epochfence.system.backoff import backoff_delay, backoff_delays
from epochfence.system.bounded_dict import BoundedDict


def test_a_backoff_doubles_up_to_its_cap_however_long_it_fails():
    assert list(islice(backoff_delays(100, 500), 5)) == [100, 200, 400, 500, 500]
    assert backoff_delay(10**9, 0.1, 5.0) == 5.0


def test_a_bounded_dict_drops_the_entry_that_was_written_longest_ago():
    cache = BoundedDict(2)
    for key in "aba":
        cache[key] = 1
    cache.setdefault("b", 2)
    cache.setdefault("c", 3)
    assert cache == {"a": 1, "c": 3}
