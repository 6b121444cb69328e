"""Ledgers behave the same in memory, on a file and on Kafka. Each scenario has ledgers of its own."""

import asyncio

import pytest

from epochfence.clients.call_ids import mint
from epochfence.clients.ledgers import EntryTooLargeError, Ledgers
from epochfence.protocol.ledgers import LEDGER_PREFIX


async def entries_come_back_in_order_to_another_client(connection):
    writer, reader, name = Ledgers(connection, "writer"), Ledgers(connection, "reader"), mint()
    bodies = [b"first", b"", b"two\nlines \xff\0", b"last"]
    heads = [await writer.append(name, body) for body in bodies]
    assert [(head.count, head.accepted) for head in heads] == [(1, True), (2, True), (3, True), (4, True)]
    head = await reader.head(name)
    assert (head.incarnation, head.count, head.closed, head.accepted) == (heads[0].incarnation, 4, False, False)
    assert head.retention_ms > 0
    assert [entry.number for entry in await reader.entries(head, after=2)] == [3, 4]
    entries = await reader.entries(head)
    assert [(entry.body, entry.at_ms) for entry in entries] == [
        (b, h.now_ms) for b, h in zip(bodies, heads, strict=True)
    ]
    assert [entry async for entry in reader.newest_first(head)] == entries[::-1]
    assert await reader.entries(heads[1]) == entries[:2]


async def a_look_and_a_refused_append_create_no_ledger(connection):
    ledgers, name = Ledgers(connection, "test"), mint()
    for head in (await ledgers.append(name, b"x", expect=1), await ledgers.head(name, keep_ms=1_000)):
        assert (head.incarnation, head.count, head.closed, head.accepted) == (None, 0, False, False)
        assert await ledgers.entries(head) == []
    assert (await ledgers.head(name)).incarnation is None


async def of_many_appends_with_one_expected_count_one_is_accepted(connection):
    name, clients = mint(), [Ledgers(connection, str(number)) for number in range(12)]
    heads = await asyncio.gather(*(one.append(name, b"%d" % i, expect=0) for i, one in enumerate(clients)))
    (winner,) = (i for i, head in enumerate(heads) if head.accepted)
    for client, head in zip(clients, heads, strict=True):
        assert [entry.body for entry in await client.entries(head)] == [b"%d" % winner]


async def appends_at_the_same_time_each_learn_their_number(connection):
    ledgers, name = Ledgers(connection, "test"), mint()
    heads = await asyncio.gather(*(ledgers.append(name, b"%d" % i) for i in range(60)))
    entries = await Ledgers(connection, "reader").entries(await ledgers.head(name))
    lazily = Ledgers(connection, "lazy reader").newest_first(await ledgers.head(name))
    assert [entry async for entry in lazily] == entries[::-1]
    assert [entries[head.count - 1].body for head in heads] == [b"%d" % i for i in range(60)]


async def a_closed_ledger_takes_no_entry(connection):
    ledgers, used, empty = Ledgers(connection, "test"), mint(), mint()
    await ledgers.append(used, b"before")
    for name, bodies in ((used, [b"before"]), (empty, [])):
        first, second, late = await ledgers.close(name), await ledgers.close(name), await ledgers.append(name, b"late")
        assert first.incarnation is not None
        for head in (first, second, late):
            assert (head.incarnation, head.closed, head.accepted) == (first.incarnation, True, False)
            assert [entry.body for entry in await ledgers.entries(head)] == bodies


async def an_append_that_is_sent_again_makes_one_entry(connection):
    ledgers, name = Ledgers(connection, "test"), mint()
    first = await ledgers.append(name, b"once", expect=0, event_id="mine")
    await ledgers.close(name)
    again = await ledgers.append(name, b"once", expect=0, event_id="mine")
    assert (again.accepted, again.count, again.newest_seq) == (True, 1, first.newest_seq)
    assert not (await ledgers.append(name, b"another body", event_id="mine")).accepted


async def names_of_any_length_are_different_ledgers(connection):
    ledgers, start = Ledgers(connection, "test"), mint()
    names = [start + end for end in ("", "\0", "\0a", "é" * 106, "é" * 107, "é" * 5_000, "é" * 5_000 + "x")]
    for name in names:
        head = await ledgers.append(name, b"x")
        assert (head.name, head.count) == (name, 1)


async def an_entry_over_the_limit_is_an_error_and_changes_nothing(connection):
    ledgers, name = Ledgers(connection, "test"), mint()
    limit = (await ledgers.head(name)).max_body_bytes
    for size in (limit + 1, 2 << 20):
        with pytest.raises(EntryTooLargeError, match=name):
            await ledgers.append(name, bytes(size))
    head = await ledgers.append(name, bytes(limit), expect=0)
    assert [len(entry.body) for entry in await Ledgers(connection, "reader").entries(head)] == [limit]


async def a_ledger_is_not_among_the_calls(connection):
    await Ledgers(connection, "test").append(mint(), b"x")
    assert await connection.calls(lambda record: "~ledger/" in record.call_id) == []


async def is_last(connection, head):
    """`Ledgers.is_unchanged` without its time limit."""
    return await connection.is_last_decision(LEDGER_PREFIX + head.name, head.partition, head.newest_seq)


async def a_head_holds_until_the_next_request_is_sent(connection):
    ledgers, name = Ledgers(connection, "test"), mint()
    head = await ledgers.append(name, b"first")
    await ledgers.append(mint(), b"elsewhere")
    assert await is_last(connection, head)
    closing = asyncio.create_task(ledgers.close(name))
    await asyncio.sleep(0)
    assert not await is_last(connection, head)
    await closing
    assert not await is_last(connection, head)


SCENARIOS = [
    a_head_holds_until_the_next_request_is_sent,
    entries_come_back_in_order_to_another_client,
    a_look_and_a_refused_append_create_no_ledger,
    of_many_appends_with_one_expected_count_one_is_accepted,
    appends_at_the_same_time_each_learn_their_number,
    a_closed_ledger_takes_no_entry,
    an_append_that_is_sent_again_makes_one_entry,
    names_of_any_length_are_different_ledgers,
    an_entry_over_the_limit_is_an_error_and_changes_nothing,
    a_ledger_is_not_among_the_calls,
]
