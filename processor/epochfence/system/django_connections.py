"""Django keeps a database connection for each thread, and recycles it only around a request.

Without the same care, a worker thread would keep a dead connection for ever, or never return one to Django's pool.
"""

import sys
from contextlib import suppress


def close_old_connections() -> None:
    """Recycle this thread's connections, if the program uses Django. An error must not change a tool's outcome."""
    database = sys.modules.get("django.db")
    if database is not None:
        with suppress(Exception):  # Django may also be imported and not be configured
            database.close_old_connections()


async def close_connections_broken_by(error: Exception) -> None:
    """Outside of a request, Django's async ORM works in a thread of asgiref whose connections nobody recycles."""
    if isinstance(error, getattr(sys.modules.get("django.db"), "Error", ())):
        await sys.modules["asgiref.sync"].sync_to_async(close_old_connections)()
