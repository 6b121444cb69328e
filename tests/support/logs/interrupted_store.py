"""A backup's folder at which something happens between two requests."""

import threading

from epochfence.audit.backups.stores import FolderStore


class Killed(BaseException):
    pass


def kill():
    raise Killed


class InterruptedStore(FolderStore):
    """Calls `interrupt` once, after `after` requests. Each deleted object counts as one. `requests` lists them."""

    def __init__(self, path, after=-1, interrupt=kill):
        super().__init__(path)
        self._after, self._interrupt = after, interrupt
        self._lock = threading.Lock()
        self.requests = []

    def _count(self, *request):
        with self._lock:
            self.requests.append(request)
            if len(self.requests) == self._after + 1:
                self._interrupt()

    def list_names(self, directory):
        self._count("list", directory)
        return super().list_names(directory)

    def read(self, name):
        self._count("read", name)
        return super().read(name)

    def fetch_size(self, name):
        self._count("read", name)
        return super().fetch_size(name)

    def create(self, name, data):
        self._count("create", name)
        return super().create(name, data)

    def delete(self, names):
        for name in names:
            self._count("delete", name)
            super().delete([name])
