"""Charge a saved card with Stripe, and refund it in a rollback. Needs stripe and STRIPE_API_KEY.

The program takes the ids of a customer and of a payment method as its arguments. Use the key of a sandbox.
"""

import os
import sys

import stripe

from epochfence.agents import Fence, fenced_idempotent, is_refusal, this_call

client = stripe.StripeClient(
    os.environ["STRIPE_API_KEY"],
    base_addresses={"api": os.environ.get("STRIPE_API_BASE", stripe.DEFAULT_API_BASE)},
    http_client=stripe.RequestsClient(timeout=25),
    max_network_retries=0,
).v1


def find_payment(call):
    payments = client.payment_intents.list({"customer": call.args["customer"], "limit": 100})
    for payment in payments.auto_paging_iter():
        if payment.metadata.to_dict().get("call") != call.uuid:
            continue
        if payment.status == "succeeded":
            return payment.id
        if payment.status not in ("requires_payment_method", "canceled"):
            raise RuntimeError(f"the payment is still {payment.status}")  # neither done nor absent
    return None


def refund(undo):
    payment = undo.result or find_payment(undo)
    if payment is None:
        return
    try:
        client.refunds.create({"payment_intent": payment}, {"idempotency_key": undo.uuid_for("refund")})
    except stripe.InvalidRequestError as error:
        if error.code != "charge_already_refunded":
            raise


@fenced_idempotent(key=None, undo=refund, lookup=find_payment, no_effect=is_refusal, settle=60)
def charge(customer: str, card: str, cents: int) -> str:
    call = this_call().uuid
    request = {
        "customer": customer,
        "payment_method": card,
        "amount": cents,
        "currency": "eur",
        "confirm": True,
        "off_session": True,
        "metadata": {"call": call},
    }
    return client.payment_intents.create(request, {"idempotency_key": call}).id


if __name__ == "__main__":
    with Fence.start([charge], name="shop") as fence:
        with fence.step("payment-7", step=1, tool_call_id="charge"):
            print(charge(sys.argv[1], sys.argv[2], cents=1200))
        print(fence.rollback_blocking("payment-7"))
