"""Insert a row into PostgreSQL, and update one. Needs psycopg and DATABASE_URL."""

import os

import psycopg

from epochfence.agents import Fence, fenced_idempotent, fenced_overwrite, is_refusal, this_call

SCHEMA = """
CREATE TABLE IF NOT EXISTS bookings (
    seat integer PRIMARY KEY CHECK (seat > 0),
    guest text NOT NULL CHECK (guest <> ''),
    call uuid NOT NULL UNIQUE
)"""


class NotBookedError(Exception):
    pass


def execute(statement, *values):
    """Run and commit one statement. Returns the first value of its result, or None."""
    with psycopg.connect(os.environ["DATABASE_URL"], autocommit=True, connect_timeout=3) as connection:
        connection.execute("SET statement_timeout = '5s'")
        cursor = connection.execute(statement, values)
        row = cursor.fetchone() if cursor.description else None
    return row[0] if row else None


def seat_of(args):
    return f"seat/{args['seat']}"


def release(undo):
    execute("DELETE FROM bookings WHERE call = %s", undo.uuid)


@fenced_idempotent(key=None, undo=release, resource=seat_of, no_effect=is_refusal, timeout=10)
def book(seat: int, guest: str) -> str:
    execute("INSERT INTO bookings VALUES (%s, %s, %s) ON CONFLICT (call) DO NOTHING", seat, guest, this_call().uuid)
    return f"seat {seat} is booked"


def read_guest(args):
    return execute("SELECT guest FROM bookings WHERE seat = %s", args["seat"])


def restore_guest(undo):
    execute("UPDATE bookings SET guest = %s WHERE seat = %s", undo.before, undo.args["seat"])


@fenced_overwrite(
    resource=seat_of, before=read_guest, undo=restore_guest, no_effect=(is_refusal, NotBookedError), timeout=10
)
def transfer(seat: int, guest: str) -> str:
    if execute("UPDATE bookings SET guest = %s WHERE seat = %s RETURNING seat", guest, seat) is None:
        raise NotBookedError(f"seat {seat} is not booked")
    return f"seat {seat} is transferred"


if __name__ == "__main__":
    execute(SCHEMA)
    with Fence.start([book, transfer], name="shop") as fence, fence.step("trip-7", step=1, tool_call_id="book"):
        print(book(12, "guest-1"))
        print(transfer(12, "guest-2"))
