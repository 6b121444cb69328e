"""Keep a Faust stream's batch generator alive while its agent restarts.

Faust's `take()` generator registers a callback, the *collector*, with `stream.add_processor`. A background task passes
each record to the collector, which adds it to the next batch, or blocks while the agent is busy with the previous one.
Without this module, an exception in `async for batch in stream.take(...)` loses records:

1. The loop drops its generator, and Python closes it.
2. The generator detaches its collector from the stream and re-enables automatic acknowledgements.
3. The background task keeps reading, and acknowledges queued records that no agent has processed.

So `faust_consumer.py` installs the class from `OpenBatches.extend`. Its `take()` gives the loop a `_GeneratorHandle`,
which is harmless to drop. A `_GeneratorOwner` keeps the real generator until the restarted agent brings a new one.
"""

import asyncio
import weakref
from collections.abc import AsyncGenerator, Callable
from typing import Any

_BATCH_METHODS = ("take", "take_events", "take_with_timestamp", "noack_take")


def _is_closed(generator: Any) -> bool:
    return generator.ag_frame is None


class _GeneratorOwner:
    """Records flow: background task -> gate -> collector -> agent. The gate is shut while the agent has a batch.

    Without the gate, the record after a partial batch would block in the old collector, and be lost on a restart.

    When the restarted agent requests its first batch:
    1. `next_batch` closes the old generator, which acknowledges the failed batch and detaches its collector.
    2. The new generator starts and calls `stream.add_processor`, which our subclass routes to `attach_collector`.
    Nothing suspends between the two, so the background task never sees automatic acknowledgements enabled.
    """

    def __init__(self, stream: Any) -> None:
        self.stream = stream
        self.handles: weakref.WeakSet[_GeneratorHandle] = weakref.WeakSet()
        self._is_collector_detached = False
        self._generator: Any = None
        self._gate = asyncio.Event()

    @property
    def is_finished(self) -> bool:
        return self._generator is not None and _is_closed(self._generator)

    @property
    def needs_collector(self) -> bool:
        return self._is_collector_detached and not self.is_finished

    async def next_batch(self, generator: AsyncGenerator[Any, None]) -> Any:
        if self._generator is None:
            self.stream.add_processor(self._wait_at_gate)
        elif self._generator is not generator:
            await self._generator.aclose()
            self._is_collector_detached = True
        self._generator = generator
        self._gate.set()
        batch = await anext(generator)
        self._gate.clear()
        return batch

    def attach_collector(self, collector: Any) -> None:
        """Reuse the old collector's index. Appending could repeat a record, as the background task is iterating."""
        processors = self.stream._processors
        processors.insert(processors.index(self._wait_at_gate) + 1, collector)
        self._is_collector_detached = False

    async def _wait_at_gate(self, value: Any) -> Any:
        if not self.is_finished:
            await self._gate.wait()
        return value

    def open_gate_if_finished(self) -> None:
        if self.is_finished:
            self._gate.set()

    async def close(self) -> None:
        if self._generator is not None:
            await self._generator.aclose()
        self._gate.set()


class _GeneratorHandle(AsyncGenerator[Any, None]):
    def __init__(self, owner: _GeneratorOwner, generator: Any) -> None:
        self._owner = owner
        self._generator = generator
        owner.handles.add(self)

    async def asend(self, value: None) -> Any:
        if _is_closed(self._generator):
            raise StopAsyncIteration
        return await self._owner.next_batch(self._generator)

    async def athrow(self, *error: Any) -> Any:
        try:
            return await self._generator.athrow(*error)
        finally:
            self._owner.open_gate_if_finished()


class OpenBatches:
    """Retains the batch generators of streams that read a topic of type `topic_class`."""

    def __init__(self, topic_class: type) -> None:
        self._topic_class = topic_class
        self._by_root: dict[Any, _GeneratorOwner] = {}
        """By root stream, because an agent may derive a new stream from it at each restart."""

    def extend(self, stream_class: Any) -> type:
        """Return a subclass of `stream_class` whose batch generators are retained."""

        def add_processor(stream: Any, processor: Any) -> None:
            owner = self._by_root.get(stream.get_root_stream())
            if owner is not None and owner.needs_collector:
                owner.attach_collector(processor)
            else:
                stream_class.add_processor(stream, processor)

        methods = {name: self._wrap(getattr(stream_class, name)) for name in _BATCH_METHODS}
        return type(stream_class.__name__, (stream_class,), {**methods, "add_processor": add_processor})

    def _wrap(self, method: Callable[..., Any]) -> Callable[..., Any]:
        def take(stream: Any, *args: Any, **kwargs: Any) -> Any:
            if not isinstance(stream.channel, self._topic_class):
                return method(stream, *args, **kwargs)
            self._by_root = {root: owner for root, owner in self._by_root.items() if not owner.is_finished}
            owner = self._by_root.setdefault(stream.get_root_stream(), _GeneratorOwner(stream))
            return _GeneratorHandle(owner, method(owner.stream, *args, **kwargs))

        return take

    async def close_abandoned(self) -> None:
        """Close generators whose loops have exited, acknowledging their last batch. Delivery must have stopped."""
        for owner in list(self._by_root.values()):
            if not owner.handles:
                await owner.close()
