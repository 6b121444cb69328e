"""A shipping API with idempotency keys, and a mock of the parts of Stripe that its recipe uses."""

import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, urlsplit


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"])).decode()
        with self.server.lock:
            self._reply(*self.server.post(self.path, self.headers["Idempotency-Key"], body))

    def do_GET(self):
        with self.server.lock:
            self._reply(*self.server.get(dict(parse_qsl(urlsplit(self.path).query))))

    def _reply(self, status, answer):
        body = json.dumps(answer).encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


class _Api(ThreadingHTTPServer):
    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.lock = threading.Lock()
        self.reset()


class ShippingApi(_Api):
    def reset(self):
        self.shipments = {}

    def post(self, path, key, body):
        request = json.loads(body)
        if not key or len(key) > 36:
            return 400, {"detail": "Idempotency-Key must have 1 to 36 characters"}
        if request["kilos"] <= 0:
            return 422, {"detail": "kilos must be positive"}
        return 201, self.shipments.setdefault(key, {"id": len(self.shipments) + 1, **request})


class StripeMock(_Api):
    """Its rules, with their sources:

    - https://docs.stripe.com/api/idempotent_requests: a key has at most 255 characters. The first result is stored and
      repeated, also an error, unless the parameters were invalid. Other parameters under a known key are an error.
    - https://docs.stripe.com/api/errors: the fields and types of an error. A declined card is a 4xx `card_error`.
    - The SDK's reference of `refunds.create`: a refund of a refunded charge is an error.
    - The SDK's reference of `payment_intents.confirm`: a failed payment remains, as `requires_payment_method`.
    """

    DECLINED_CARD = "pm_card_chargeDeclined"
    _PAGE = 2
    """Fewer than the client asks for, so that it must turn pages."""

    def reset(self):
        self.payments = {}
        self.refunded = set()
        self.results = {}

    def paid(self):
        succeeded = [payment for payment in self.payments.values() if payment["status"] == "succeeded"]
        return [payment["amount"] for payment in succeeded if payment["id"] not in self.refunded]

    def post(self, path, key, body):
        form = dict(parse_qsl(body))
        if len(key) > 255 or int(form.get("amount", 1)) <= 0:
            return _error(400, "invalid_request_error", "parameter_invalid_integer")
        if key not in self.results:
            endpoint = {"/v1/payment_intents": self._pay, "/v1/refunds": self._refund}[path]
            self.results[key] = form, endpoint(form)
        first_form, result = self.results[key]
        return result if form == first_form else _error(400, "idempotency_error", None)

    def _pay(self, form):
        is_declined = form["payment_method"] == self.DECLINED_CARD
        payment = {
            "object": "payment_intent",
            "id": f"pi_{len(self.payments) + 1}",
            "amount": int(form["amount"]),
            "customer": form["customer"],
            "metadata": {"call": form["metadata[call]"]},
            "status": "requires_payment_method" if is_declined else "succeeded",
        }
        self.payments[payment["id"]] = payment
        return _error(402, "card_error", "card_declined") if is_declined else (200, payment)

    def _refund(self, form):
        payment = self.payments[form["payment_intent"]]
        if payment["status"] != "succeeded":
            return _error(400, "invalid_request_error", None)
        if payment["id"] in self.refunded:
            return _error(400, "invalid_request_error", "charge_already_refunded")
        self.refunded.add(payment["id"])
        return 200, {"object": "refund", "id": f"re_{len(self.refunded)}", "status": "succeeded"}

    def get(self, query):
        payments = [payment for payment in reversed(self.payments.values()) if payment["customer"] == query["customer"]]
        if "starting_after" in query:
            payments = payments[payments.index(self.payments[query["starting_after"]]) + 1 :]
        page = payments[: self._PAGE]
        return 200, {"object": "list", "url": "/v1/payment_intents", "data": page, "has_more": page != payments}


def _error(status, kind, code):
    return status, {"error": {"type": kind, "code": code, "message": code or kind}}
