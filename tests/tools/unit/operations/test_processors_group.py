"""The questions about the processors' group, when a connection closes under them."""

from concurrent.futures import Future
from types import SimpleNamespace

import pytest
from confluent_kafka import KafkaError, KafkaException

from epochfence.errors import ClusterError
from epochfence.operations.consumer_group_lag import has_members


class Admin:
    """Answers with these error codes or lists of members, one after another."""

    def __init__(self, *answers):
        self._answers = iter(answers)

    def describe_consumer_groups(self, groups, request_timeout):
        answer, asked = next(self._answers), Future()
        if isinstance(answer, int):
            asked.set_exception(KafkaException(KafkaError(answer)))
        else:
            asked.set_result(SimpleNamespace(members=answer))
        return {groups[0]: asked}


@pytest.mark.parametrize(("answer", "found"), [(["main-0"], True), ([], False), (KafkaError.GROUP_ID_NOT_FOUND, False)])
def test_a_question_that_meets_a_closing_connection_is_asked_again(answer, found):
    assert has_members(Admin(KafkaError._TRANSPORT, answer), "processor") is found


def test_a_cluster_that_stays_away_is_an_error():
    with pytest.raises(ClusterError, match="could not describe the group"):
        has_members(Admin(*[KafkaError._TRANSPORT] * 3), "processor")
