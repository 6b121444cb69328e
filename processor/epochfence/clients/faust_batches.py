"""Keep a Faust stream's batch generator alive while its agent restarts.

Without this, an exception in `async for batch in stream.take(...)` loses records:

1. The loop drops its generator, and Python closes it.
2. The generator detaches its buffer from the stream and re-enables automatic acknowledgements.
3. A background task keeps reading the stream, and acknowledges queued records that no agent has processed.

The generator is therefore retained per stream, and the restarted agent resumes it.
"""

import weakref
from collections.abc import AsyncGenerator, Callable
from types import AsyncGeneratorType
from typing import Any, NamedTuple

_BATCH_METHODS = ("take", "take_events", "take_with_timestamp", "noack_take")


class _GeneratorHandle(AsyncGenerator[Any, None]):
    """A proxy for one `async for` loop. Dropping it does not close the underlying generator."""

    def __init__(self, batches: AsyncGenerator[Any, None]) -> None:
        self._batches = batches

    def asend(self, value: None) -> Any:
        return self._batches.asend(value)

    def athrow(self, *error: Any) -> Any:
        return self._batches.athrow(*error)


class _RetainedGenerator(NamedTuple):
    batches: "AsyncGeneratorType[Any, None]"
    created_by: object
    """The method and the arguments that created the generator."""
    handle: "weakref.ref[_GeneratorHandle]"


class OpenBatches:
    """Retains the batch generators of streams that read a topic of type `topic_class`."""

    def __init__(self, topic_class: type) -> None:
        self._topic_class = topic_class
        self._by_stream: dict[Any, _RetainedGenerator] = {}

    def extend(self, stream_class: type) -> type:
        """Return a subclass of `stream_class` whose batch methods reuse retained generators."""
        methods = {name: self._wrap(getattr(stream_class, name)) for name in _BATCH_METHODS}
        return type(stream_class.__name__, (stream_class,), methods)

    def _wrap(self, method: Callable[..., Any]) -> Callable[..., Any]:
        def take(stream: Any, *args: Any, **kwargs: Any) -> Any:
            if not isinstance(stream.channel, self._topic_class):
                return method(stream, *args, **kwargs)
            # Evict finished generators, whose `ag_frame` is None.
            self._by_stream = {root: entry for root, entry in self._by_stream.items() if entry.batches.ag_frame}
            root = stream.get_root_stream()  # `filter` derives a new stream at each restart
            invocation = (method, args, kwargs)
            entry = self._by_stream.get(root)
            batches = entry.batches if entry and entry.created_by == invocation else method(stream, *args, **kwargs)
            handle = _GeneratorHandle(batches)
            self._by_stream[root] = _RetainedGenerator(batches, invocation, weakref.ref(handle))
            return handle

        return take

    async def close_abandoned(self) -> None:
        """Close generators whose loops have exited, acknowledging their last batch. Delivery must have stopped."""
        for entry in list(self._by_stream.values()):
            if entry.handle() is None:
                await entry.batches.aclose()
