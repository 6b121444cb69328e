"""What a FenceGuard keeps in every database."""

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from sqlalchemy import Connection, Engine, MetaData, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from epochfence.clients.fence_guard import FencedOffError, FenceGuard
from epochfence.clients.token import FenceToken
from epochfence.errors import UsageError

Scenario = Callable[[Engine], None]
LARGEST = 2**63 - 1


def guarded(engine: Engine) -> FenceGuard:
    """A guard, and a table `seats` that its user writes to."""
    guard = FenceGuard()
    guard.create(engine)
    guard.create(engine)  # again is nothing
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE seats (note VARCHAR(40))"))
    return guard


def write(connection: Connection | Session, guard: FenceGuard, token: FenceToken, call_id: str = "call") -> None:
    """What a tool does: check, then its effect."""
    guard.check(connection, call_id, token)
    connection.execute(text("INSERT INTO seats (note) VALUES (:note)"), {"note": token.text()})


def seats(engine: Engine) -> list[str]:
    with engine.connect() as connection:
        return [note for (note,) in connection.execute(text("SELECT note FROM seats ORDER BY note"))]


def a_late_write_fails_and_leaves_nothing(engine: Engine) -> None:
    guard = guarded(engine)
    with engine.begin() as connection:
        write(connection, guard, FenceToken(7, 2))

    def late() -> None:
        with engine.begin() as connection:
            connection.execute(text("INSERT INTO seats (note) VALUES ('before the check')"))
            write(connection, guard, FenceToken(7, 1))

    with pytest.raises(FencedOffError) as refused:
        late()
    assert (refused.value.call_id, refused.value.token, refused.value.highest) == (
        "call",
        FenceToken(7, 1),
        FenceToken(7, 2),
    )
    assert "7-1" in str(refused.value)
    assert "7-2" in str(refused.value)
    assert seats(engine) == ["7-2"]


def a_compensation_with_nothing_to_undo_still_refuses_the_execution_that_comes_after(engine: Engine) -> None:
    guard = guarded(engine)
    with engine.begin() as connection:
        guard.check(connection, "call", FenceToken(7, 2))
        assert connection.execute(text("DELETE FROM seats WHERE note = '7-1'")).rowcount == 0
    with pytest.raises(FencedOffError), engine.begin() as connection:
        write(connection, guard, FenceToken(7, 1))
    assert seats(engine) == []


def the_same_token_again_and_a_higher_one_are_let_in(engine: Engine) -> None:
    guard = guarded(engine)
    for token in (FenceToken(7, 1), FenceToken(7, 1), FenceToken(7, 3), FenceToken(8, 1)):
        with engine.begin() as connection:
            write(connection, guard, token)
    with pytest.raises(FencedOffError), engine.begin() as connection:
        write(connection, guard, FenceToken(7, LARGEST))  # of the call's former life
    with engine.connect() as connection:
        assert guard.highest(connection, "call") == FenceToken(8, 1)


def calls_are_apart_down_to_the_byte(engine: Engine) -> None:
    guard = guarded(engine)
    for call_id in ("call", "CALL", "call ", "caſl", "call\0", "câll", "ca\u0302ll"):
        with engine.begin() as connection:
            assert guard.highest(connection, call_id) is None
            write(connection, guard, FenceToken(7, 2), call_id)
    with engine.begin() as connection:
        write(connection, guard, FenceToken(LARGEST, LARGEST), "other")
    with engine.connect() as connection:
        assert guard.highest(connection, "other") == FenceToken(LARGEST, LARGEST)


def what_is_rolled_back_was_never_seen(engine: Engine) -> None:
    guard = guarded(engine)
    with engine.connect() as connection:
        write(connection, guard, FenceToken(7, 2))
        connection.rollback()
    with engine.begin() as connection:
        assert guard.highest(connection, "call") is None
        write(connection, guard, FenceToken(7, 1))
    assert seats(engine) == ["7-1"]


def a_session_is_guarded_as_a_connection_is(engine: Engine) -> None:
    guard = guarded(engine)
    with Session(engine) as session, session.begin():
        write(session, guard, FenceToken(7, 2))
    with pytest.raises(FencedOffError), Session(engine) as session, session.begin():
        write(session, guard, FenceToken(7, 1))
    assert seats(engine) == ["7-2"]


def fail_and_go_on(connection: Connection) -> None:
    """A statement that ends the transaction, by somebody who catches its error."""
    on_sqlite = connection.dialect.name == "sqlite"
    # In PostgreSQL every error does.
    statement = "INSERT OR ROLLBACK INTO seats (rowid) VALUES (1), (1)" if on_sqlite else "DELETE FROM nowhere"
    with suppress(DBAPIError):
        connection.execute(text(statement))


def a_caught_error_that_ended_the_transaction_is_told_at_the_commit(engine: Engine) -> None:
    guard = guarded(engine)
    with engine.connect() as connection:
        guard.check(connection, "call", FenceToken(7, 1))
        guard.check(connection, "other", FenceToken(7, 2))
        fail_and_go_on(connection)
        with pytest.raises(UsageError, match="begin_nested"):
            connection.commit()
        connection.rollback()
        assert guard.highest(connection, "call") is None
        write(connection, guard, FenceToken(7, 1))
        connection.commit()  # the connection is as good as before
    with Session(engine) as session:
        write(session, guard, FenceToken(7, 2))
        fail_and_go_on(session.connection())
        with pytest.raises(UsageError, match="begin_nested"):
            session.commit()
    assert seats(engine) == ["7-1"]


def a_check_that_was_given_up_says_nothing_of_the_next_transaction(engine: Engine) -> None:
    guard = guarded(engine)
    for ends in ("rollback", "close", "invalidate"):
        connection = engine.connect()
        guard.check(connection, ends, FenceToken(7, 1))
        getattr(connection, ends)()
        connection.close()
        with engine.begin() as connection:
            write(connection, guard, FenceToken(7, 2))
    assert seats(engine) == ["7-2"] * 3


def an_error_in_a_savepoint_may_be_caught(engine: Engine) -> None:
    guard = guarded(engine)
    with engine.begin() as connection:
        with suppress(DBAPIError), connection.begin_nested():
            write(connection, guard, FenceToken(7, 1), "undone")
            connection.execute(text("DELETE FROM nowhere"))
        write(connection, guard, FenceToken(7, 2))
        with suppress(DBAPIError), connection.begin_nested():
            connection.execute(text("DELETE FROM nowhere"))
    with engine.connect() as connection:
        assert guard.highest(connection, "undone") is None
        assert guard.highest(connection, "call") == FenceToken(7, 2)
    assert seats(engine) == ["7-2"]


def autocommit_is_refused(engine: Engine) -> None:
    guard = guarded(engine)
    autocommit = engine.execution_options(isolation_level="AUTOCOMMIT")
    with pytest.raises(UsageError, match="AUTOCOMMIT"), autocommit.connect() as connection:
        write(connection, guard, FenceToken(7, 1))
    assert seats(engine) == []


def what_is_no_token_is_refused(engine: Engine) -> None:
    guard = guarded(engine)
    with engine.begin() as connection:
        for bad in (FenceToken(-1, 1), FenceToken(0, 0), FenceToken(LARGEST + 1, 1)):
            with pytest.raises(UsageError):
                guard.check(connection, "call", bad)
        with pytest.raises(UsageError):
            guard.check(connection, "\ud800", FenceToken(7, 1))


def only_what_was_long_not_seen_is_forgotten(engine: Engine) -> None:
    guard = guarded(engine)
    with engine.begin() as connection:
        for call_id in ("old", "new", "seen again"):
            guard.check(connection, call_id, FenceToken(7, 2))
        for call_id, age_minutes in ((b"old", 70), (b"new", 50), (b"seen again", 70)):
            seen_at_ms = guard.table.c.seen_at_ms - age_minutes * 60_000
            connection.execute(
                guard.table.update().where(guard.table.c.call_id == call_id).values(seen_at_ms=seen_at_ms)
            )
        guard.check(connection, "seen again", FenceToken(7, 2))
    with engine.begin() as connection:
        assert guard.forget(connection, older_than_ms=3_600_000) == 1
        assert guard.highest(connection, "old") is None
        assert guard.highest(connection, "new") == guard.highest(connection, "seen again") == FenceToken(7, 2)


def the_table_can_stand_in_metadata_of_the_users(engine: Engine) -> None:
    metadata = MetaData()
    guard = FenceGuard("fences_of_orders", metadata=metadata)
    metadata.create_all(engine)
    with engine.begin() as connection:
        guard.check(connection, "call", FenceToken(7, 1))
    assert "fences_of_orders" in metadata.tables


def a_write_that_waits_is_compared_when_the_other_is_over(engine: Engine) -> None:
    """The late one is under way while the fence is not committed: it is refused, or let in if the other gives up."""
    guard = guarded(engine)
    for number, (ends, lets_in) in enumerate((("commit", False), ("rollback", True))):
        call_id, comes = f"call-{number}", threading.Event()

        def late(call_id: str = call_id, comes: threading.Event = comes) -> bool:
            try:
                comes.set()
                with engine.begin() as connection:
                    write(connection, guard, FenceToken(7, 1), call_id)
            except FencedOffError:
                return False
            return True

        with ThreadPoolExecutor(1) as thread, engine.connect() as connection:
            write(connection, guard, FenceToken(7, 2), call_id)
            came = thread.submit(late)
            assert comes.wait(30)
            getattr(connection, ends)()
            assert came.result(30) is lets_in


def interleaved(engine: Engine, guard: FenceGuard, threads: list[list[tuple[FenceToken, bool]]]) -> None:
    """Each thread writes its tokens one after the other, and commits or rolls back: what is committed never goes back.

    `order` numbers the effects in the order in which their transactions held the call: each takes its number after
    its check, while it holds the lock.
    """
    lock, committed, refused = threading.Lock(), list[tuple[int, FenceToken]](), list[tuple[FenceToken, FenceToken]]()
    numbers = iter(range(1_000_000))
    start = threading.Barrier(len(threads))

    def one(tokens: list[tuple[FenceToken, bool]]) -> None:
        start.wait()
        for token, commits in tokens:
            with engine.connect() as connection:
                try:
                    write(connection, guard, token)
                except FencedOffError as error:
                    with lock:
                        refused.append((token, error.highest))
                    continue
                with lock:
                    order = next(numbers)
                if commits:
                    connection.commit()
                    with lock:
                        committed.append((order, token))

    with ThreadPoolExecutor(len(threads)) as pool:
        list(pool.map(one, threads))
    tokens = [token for _, token in sorted(committed)]
    assert tokens == sorted(tokens)
    assert seats(engine) == sorted(token.text() for token in tokens)
    assert all(token < highest and highest in tokens for token, highest in refused)
    with engine.connect() as connection:
        assert guard.highest(connection, "call") == (max(tokens) if tokens else None)


SCENARIOS: tuple[Scenario, ...] = (
    a_late_write_fails_and_leaves_nothing,
    a_compensation_with_nothing_to_undo_still_refuses_the_execution_that_comes_after,
    the_same_token_again_and_a_higher_one_are_let_in,
    calls_are_apart_down_to_the_byte,
    what_is_rolled_back_was_never_seen,
    a_session_is_guarded_as_a_connection_is,
    a_caught_error_that_ended_the_transaction_is_told_at_the_commit,
    a_check_that_was_given_up_says_nothing_of_the_next_transaction,
    an_error_in_a_savepoint_may_be_caught,
    autocommit_is_refused,
    what_is_no_token_is_refused,
    only_what_was_long_not_seen_is_forgotten,
    the_table_can_stand_in_metadata_of_the_users,
    a_write_that_waits_is_compared_when_the_other_is_over,
)
