"""Reserve a room in DynamoDB. Needs boto3, its usual settings, and a table `reservations` with the text key `room`."""

from contextlib import suppress

import boto3
from botocore.config import Config

from epochfence.agents import Fence, fenced_idempotent, is_refusal, this_call

config = Config(connect_timeout=3, read_timeout=10, retries={"total_max_attempts": 1})
dynamodb = boto3.client("dynamodb", config=config)


def release(undo):
    with suppress(dynamodb.exceptions.ConditionalCheckFailedException):  # the room is free, or another call has it
        dynamodb.delete_item(
            TableName="reservations",
            Key={"room": {"S": undo.args["room"]}},
            ConditionExpression="made_by = :call",
            ExpressionAttributeValues={":call": {"S": undo.uuid}},
        )


@fenced_idempotent(key=None, undo=release, no_effect=is_refusal, timeout=15)
def reserve(room: str, guest: str) -> str:
    call = {"S": this_call().uuid}
    dynamodb.put_item(
        TableName="reservations",
        Item={"room": {"S": room}, "guest": {"S": guest}, "made_by": call},
        ConditionExpression="attribute_not_exists(room) OR made_by = :call",
        ExpressionAttributeValues={":call": call},
    )
    return f"room {room} is reserved"


if __name__ == "__main__":
    with Fence.start([reserve], name="shop") as fence, fence.step("stay-7", step=1, tool_call_id="reserve"):
        print(reserve("101", "guest-1"))
