"""Quotas of one client id, so that other users of the cluster are not held up."""

import json
from contextlib import contextmanager

from kafka.admin import KafkaAdminClient
from kafka.protocol.admin import AlterClientQuotasRequest, DescribeClientQuotasRequest

from tests.support.waiting import until


@contextmanager
def quota(sandbox, **limits):
    """The processors of the sandbox have these limits, such as producer_byte_rate. Yields their [kafka] settings."""
    client_id = f"{sandbox.prefix}limited"
    with (sandbox.directory / "epochfence.toml").open("a") as settings:
        settings.write(f'kafka."client.id" = {json.dumps(client_id)}\n')
    _alter(sandbox.bootstrap, client_id, limits, remove=False)
    try:
        yield {"client.id": client_id}
    finally:
        _alter(sandbox.bootstrap, client_id, limits, remove=True)


def _alter(bootstrap, client_id, limits, *, remove):
    entry = AlterClientQuotasRequest.EntryData
    changes = [entry.OpData(key=name, value=float(value), remove=remove) for name, value in limits.items()]
    entity = [entry.EntityData(entity_type="client-id", entity_name=client_id)]
    admin = KafkaAdminClient(bootstrap_servers=bootstrap.split(","))

    def send(request):
        return admin._manager.run(admin._manager.send, request)

    def is_known():
        listed = send(DescribeClientQuotasRequest(components=[], strict=False)).entries
        return any(one.entity[0].entity_name == client_id for one in listed) != remove

    try:
        (answer,) = send(
            AlterClientQuotasRequest(entries=[entry(entity=entity, ops=changes)], validate_only=False)
        ).entries
        assert answer.error_code == 0, answer.error_message
        until(is_known, "the broker knows the quota")
    finally:
        admin.close()
