"""Recycle Django's database connections in threads that run users' tools.

Django keeps one connection per thread and recycles it only at request boundaries. Worker threads see no requests, so
they would otherwise keep a dead connection forever, or never return one to Django's pool.
"""

import sys
from contextlib import suppress


def close_old_connections() -> None:
    """Recycle this thread's connections if Django is loaded. Errors are ignored, so they cannot fail a tool."""
    django_db = sys.modules.get("django.db")
    if django_db is not None:
        with suppress(Exception):  # Django may be imported but not configured
            django_db.close_old_connections()


async def close_connections_broken_by(error: Exception) -> None:
    """After a Django database error, recycle the connections of the asgiref thread that runs async ORM queries."""
    if isinstance(error, getattr(sys.modules.get("django.db"), "Error", ())):
        await sys.modules["asgiref.sync"].sync_to_async(close_old_connections)()
