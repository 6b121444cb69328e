"""Replicas share an alert only if they have the same `on_attention`."""

from functools import partial

from epochfence.calls.alert_deduplication import fingerprint_callback
from epochfence.clients.attention import with_all_clear
from epochfence.operations.watch_receivers import CommandReceiver


def receivers():
    def to(channel):
        return lambda story: print(channel, story)

    lambdas = [lambda story: print("page"), lambda story: print("mail")]
    bound = [make(channel) for make in (to, partial(partial, print), CommandReceiver) for channel in ("page", "mail")]
    return [print, *lambdas, *bound, *(with_all_clear(function, print) for function in bound)]


def test_receivers_differ_by_their_code_and_their_bound_texts():
    ids = [fingerprint_callback(function) for function in receivers()]
    assert len(set(ids)) == len(ids)
    assert ids == [fingerprint_callback(function) for function in receivers()]
