"""Check that Faust still has the private methods that epochfence overrides.

The override of a renamed method is never called. Nothing would fail, but agents could get void decisions or skip
valid ones.
"""

from importlib.metadata import version

from epochfence.errors import UsageError, extra, format_install_command

with extra("faust"):
    import faust
    from faust.transport.drivers import aiokafka as driver

OVERRIDDEN_METHODS: dict[type, tuple[str, ...]] = {
    driver.AIOKafkaConsumerThread: (
        "_create_worker_consumer",
        "_fetch_records",
        "_gather_remaining_tasks",
        "_highwaters",
    ),
    driver.Consumer: (
        "_add_gap",
        "_commit_offsets",
        "_filter_tps_with_pending_acks",
        "_getmany",
        "_new_consumer_thread",
        "_new_offset",
        "_to_message",
        "_wait_for_ack",
    ),
    faust.Topic: ("_clone_args", "_get_producer"),
}


def require_overridden_methods() -> None:
    """Raise UsageError if the installed Faust lacks one of them."""
    for base, names in OVERRIDDEN_METHODS.items():
        for name in names:
            method = getattr(base, name, None)
            if method is None or getattr(method, "__isabstractmethod__", False):
                raise UsageError(
                    f"Faust {faust.__version__} with mode-streaming {version('mode-streaming')} has no "
                    f"{base.__name__}.{name}, which epochfence overrides. "
                    f"Install supported versions: {format_install_command('faust')}"
                )
