"""Keep a Faust stream's batch generator alive while its agent restarts.

`take()` adds a buffer to the stream's processors, and a background task reads the stream into it. Without this module,
an exception in `async for batch in stream.take(...)` loses records:

1. The loop drops its generator, and Python closes it.
2. The generator detaches its buffer from the stream and re-enables automatic acknowledgements.
3. The background task keeps reading, and acknowledges queued records that no agent has processed.

The generator is therefore retained until the restarted agent's own generator, with any arguments, takes its place.
"""

import asyncio
import weakref
from collections.abc import AsyncGenerator, Callable
from typing import Any

_BATCH_METHODS = ("take", "take_events", "take_with_timestamp", "noack_take")


class _BatchedStream:
    """A stream and its current batch generator. A gate before the buffer is shut while the agent has a batch.

    Without the gate, the record after a partial batch would wait inside the old generator, and be lost with it.
    """

    def __init__(self, stream: Any) -> None:
        self.stream = stream
        self.handles: weakref.WeakSet[_GeneratorHandle] = weakref.WeakSet()
        self.is_replacing = False
        """Whether the stream's next new processor is the buffer of a replacement generator."""
        self._batches: Any = None
        self._gate = asyncio.Event()

    @property
    def is_finished(self) -> bool:
        return self._batches is not None and self._batches.ag_frame is None

    async def next_batch(self, batches: AsyncGenerator[Any, None]) -> Any:
        if self._batches is None:
            self.stream.add_processor(self._wait_at_gate)
        elif self._batches is not batches:
            # This acknowledges the failed batch. Nothing suspends from here until the new generator has attached its
            # buffer, so the background task never sees automatic acknowledgements enabled.
            await self._batches.aclose()
            self.is_replacing = True
        self._batches = batches
        self._gate.set()
        batch = await anext(batches)
        self._gate.clear()
        return batch

    def replace_buffer(self, buffer: Any) -> None:
        """Reuse the old buffer's index. The background task is iterating over the list, and could repeat a record."""
        processors = self.stream._processors
        processors.insert(processors.index(self._wait_at_gate) + 1, buffer)
        self.is_replacing = False

    async def _wait_at_gate(self, value: Any) -> Any:
        if not self.is_finished:
            await self._gate.wait()
        return value

    def open_gate_if_finished(self) -> None:
        if self.is_finished:
            self._gate.set()

    async def close(self) -> None:
        if self._batches is not None:
            await self._batches.aclose()
        self._gate.set()


class _GeneratorHandle(AsyncGenerator[Any, None]):
    """A proxy for one `async for` loop. Dropping it does not close the underlying generator."""

    def __init__(self, batched: _BatchedStream, batches: Any) -> None:
        self._batched = batched
        self._batches = batches
        batched.handles.add(self)

    async def asend(self, value: None) -> Any:
        if self._batches.ag_frame is None:  # closed or replaced
            raise StopAsyncIteration
        return await self._batched.next_batch(self._batches)

    async def athrow(self, *error: Any) -> Any:
        try:
            return await self._batches.athrow(*error)
        finally:
            self._batched.open_gate_if_finished()


class OpenBatches:
    """Retains the batch generators of streams that read a topic of type `topic_class`."""

    def __init__(self, topic_class: type) -> None:
        self._topic_class = topic_class
        self._by_root: dict[Any, _BatchedStream] = {}
        """By root stream, because an agent may derive a new stream from it at each restart."""

    def extend(self, stream_class: Any) -> type:
        """Return a subclass of `stream_class` whose batch generators are retained."""

        def add_processor(stream: Any, processor: Any) -> None:
            batched = self._by_root.get(stream.get_root_stream())
            if batched is not None and batched.is_replacing and not batched.is_finished:
                batched.replace_buffer(processor)
            else:
                stream_class.add_processor(stream, processor)

        methods = {name: self._wrap(getattr(stream_class, name)) for name in _BATCH_METHODS}
        return type(stream_class.__name__, (stream_class,), {**methods, "add_processor": add_processor})

    def _wrap(self, method: Callable[..., Any]) -> Callable[..., Any]:
        def take(stream: Any, *args: Any, **kwargs: Any) -> Any:
            if not isinstance(stream.channel, self._topic_class):
                return method(stream, *args, **kwargs)
            self._by_root = {root: batched for root, batched in self._by_root.items() if not batched.is_finished}
            batched = self._by_root.setdefault(stream.get_root_stream(), _BatchedStream(stream))
            return _GeneratorHandle(batched, method(batched.stream, *args, **kwargs))

        return take

    async def close_abandoned(self) -> None:
        """Close generators whose loops have exited, acknowledging their last batch. Delivery must have stopped."""
        for batched in list(self._by_root.values()):
            if not batched.handles:
                await batched.close()
