"""Tools for the tasks, with each kind of recovery. A set may define more."""

from bench.agent_tasks.task import Tool

SEAT = Tool(
    name="book_seat",
    noun="booking",
    description="Book a seat on a flight.",
    parameters={"flight": str, "seat": str, "passenger": str},
    recovery="undo",
    unique=("flight", "seat"),
)
ROOM = Tool(
    name="reserve_room",
    noun="reservation",
    description="Reserve a hotel room from tonight.",
    parameters={"hotel": str, "guest": str, "nights": int},
    recovery="undo",
)
VISIT = Tool(
    name="schedule_appointment",
    noun="appointment",
    description="Schedule a patient's appointment at the clinic.",
    parameters={"patient": str, "day": str},
    recovery="undo",
    formats={"day": (r"\d\d\.\d\d\.\d{4}", "DD.MM.YYYY")},
)
LOCKER = Tool(
    name="assign_locker",
    noun="assignment",
    description="Assign a locker to an employee.",
    parameters={"locker": int, "employee": str},
    recovery="undo",
    unique=("locker",),
)
STOCK = Tool(
    name="order_stock",
    noun="order",
    description="Order an article from the supplier.",
    parameters={"sku": str, "quantity": int},
    recovery="finish or undo",
)
PAYMENT = Tool(
    name="pay_invoice",
    noun="payment",
    description="Pay a supplier's invoice.",
    parameters={"invoice": str, "euros": int},
    recovery="idempotent",
    key="invoice",
)
CREDIT = Tool(
    name="credit_account",
    noun="credit",
    description="Add credit to a customer's account.",
    parameters={"account": str, "euros": int},
    recovery="idempotent",
)
TICKET = Tool(
    name="open_ticket",
    noun="ticket",
    description="Open a repair ticket for a host.",
    parameters={"host": str, "priority": int},
    recovery="lookup",
)
PARCEL = Tool(
    name="ship_order",
    noun="shipment",
    description="Hand an order over to a carrier.",
    parameters={"order": str, "carrier": str},
    recovery="lookup",
)
MAIL = Tool(
    name="send_email",
    noun="email",
    description="Send an email from a template.",
    parameters={"to": str, "template": str},
    recovery="none",
)
SMS = Tool(
    name="send_text",
    noun="text",
    description="Send a text message from a template.",
    parameters={"phone": str, "template": str},
    recovery="none",
    formats={"phone": (r"001\d{10}", "001 and ten digits, without separators")},
)
