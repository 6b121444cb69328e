"""Order a shipment from a REST API that honours the header Idempotency-Key. Needs httpx and SHIPPING_URL."""

import os

import httpx

from epochfence.agents import Fence, fenced_idempotent, is_refusal, this_call

client = httpx.Client(base_url=os.environ["SHIPPING_URL"], timeout=10)


@fenced_idempotent(key="order", no_effect=is_refusal, timeout=15)
def ship(order: int, kilos: int) -> dict:
    headers = {"Idempotency-Key": this_call().uuid}
    response = client.post("/shipments", json={"order": order, "kilos": kilos}, headers=headers)
    return response.raise_for_status().json()


if __name__ == "__main__":
    with Fence.start([ship], name="shop", tenant=None) as fence, fence.step("order-7", step=1, tool_call_id="ship"):
        print(ship(7, kilos=2))
