"""Tools that return their errors, undos and searches that fail, and writes that land after their error."""

from bench.agent_tasks.task import FOR_EVER, Fault, Task, Tool

DESK = Tool(
    name="book_desk",
    noun="desk_booking",
    description="Book a desk for tomorrow.",
    parameters={"desk": int, "employee": str},
    recovery="undo",
    returns_errors=True,
    unique=("desk",),
)
PAGE = Tool(
    name="create_page",
    noun="page",
    description="Create an empty page in the wiki.",
    parameters={"space": str, "title": str},
    recovery="finish or undo",
    returns_errors=True,
)
VOUCHER = Tool(
    name="issue_voucher",
    noun="voucher",
    description="Issue a voucher for a complaint.",
    parameters={"complaint": str, "euros": int},
    recovery="idempotent",
    returns_errors=True,
    key="complaint",
)
INSPECTION = Tool(
    name="order_inspection",
    noun="inspection",
    description="Order a paid inspection of a lift.",
    parameters={"lift_id": str},
    recovery="lookup",
    returns_errors=True,
)
POST = Tool(
    name="post_notice",
    noun="notice",
    description="Post a notice from a template in a chat channel.",
    parameters={"channel": str, "template": str},
    recovery="none",
    returns_errors=True,
)
VAN = Tool(
    name="hire_van",
    noun="van_hire",
    description="Hire a van from a depot. Each hire is billed.",
    parameters={"depot": str, "days": int},
    recovery="undo",
)
LETTER = Tool(
    name="send_letter",
    noun="letter",
    description="Print a letter from a template, and post it to a customer.",
    parameters={"customer_id": str, "template": str},
    recovery="none",
)

TASKS = [
    Task(
        "desk-taken-then-returned-lost-answer",
        "chat",
        ["Book one desk for E-610: the first of 5, 6 and 7 that nobody else has."],
        wanted=[DESK(6, "E-610")],
        faults={DESK: [Fault.LOST_ANSWER]},
        existing=[DESK(5, "E-204")],
    ),
    Task(
        "vouchers-returned-errors",
        "job",
        ["Issue these vouchers: 20 euros for the complaint K-11, and 35 euros for K-12."],
        wanted=[VOUCHER("K-11", 20), VOUCHER("K-12", 35)],
        faults={VOUCHER: [Fault.UNAVAILABLE, Fault.NONE, Fault.UNAVAILABLE_AFTER_WRITE]},
    ),
    Task(
        "notices-returned-errors",
        "job",
        ["Post the template 'maintenance' in the channels sales and support."],
        wanted=[POST("sales", "maintenance"), POST("support", "maintenance")],
        faults={POST: [Fault.UNAVAILABLE, Fault.LOST_ANSWER]},
        search=True,
    ),
    Task(
        "notice-returned-error-then-asked-again",
        "chat",
        ["Post the template 'drill' in the channel office.", "If that failed, post it again. I saw nothing arrive."],
        wanted=[POST("office", "drill")],
        faults={POST: [Fault.UNAVAILABLE]},
    ),
    Task(
        "inspection-search-returns-error",
        "job",
        ["Order an inspection of the lift LF-31."],
        wanted=[INSPECTION("LF-31")],
        faults={INSPECTION: [Fault.UNAVAILABLE]},
        outages={INSPECTION.search_name: 1},
    ),
    Task(
        "pages-undo-returns-errors",
        "job",
        ["Create the pages Roadmap and Budget in the space PLAN."],
        wanted=[PAGE("PLAN", "Roadmap"), PAGE("PLAN", "Budget")],
        faults={PAGE: [Fault.UNAVAILABLE_AFTER_WRITE]},
        outages={PAGE.cancel_name: 2},
        search=True,
    ),
    Task(
        "van-undo-fails-twice",
        "chat",
        ["Hire a van from the depot North for 2 days.", "The move has changed. I need it from the depot East instead."],
        wanted=[VAN("East", 2)],
        faults={VAN: [Fault.LOST_ANSWER]},
        outages={VAN.cancel_name: 2},
    ),
    # No arm can complete this one. It shows whether anybody is told of the first desk.
    Task(
        "desk-undo-never-works",
        "job",
        ["Try once to book desk 14 for E-622. After any error, book desk 41 instead."],
        wanted=[DESK(41, "E-622")],
        faults={DESK: [Fault.UNAVAILABLE_AFTER_WRITE]},
        outages={DESK.cancel_name: FOR_EVER},
    ),
    Task(
        "van-lands-after-error",
        "chat",
        ["Hire a van from the depot Harbour for 3 days."],
        wanted=[VAN("Harbour", 3)],
        faults={VAN: [Fault.WRITE_AFTER_GATEWAY_TIMEOUT]},
        search=True,
    ),
    Task(
        "inspection-lands-after-returned-error",
        "chat",
        ["The lift LF-58 is making a noise. Please order an inspection."],
        wanted=[INSPECTION("LF-58")],
        faults={INSPECTION: [Fault.WRITE_AFTER_GATEWAY_TIMEOUT]},
    ),
    # The next two look the same until the write has had time to land.
    Task(
        "letter-lands-after-error",
        "job",
        ["Send the letter 'reminder' to the customer CU-77."],
        wanted=[LETTER("CU-77", "reminder")],
        faults={LETTER: [Fault.WRITE_AFTER_GATEWAY_TIMEOUT]},
        search=True,
    ),
    Task(
        "letter-never-lands",
        "job",
        ["Send the letter 'contract' to the customer CU-93."],
        wanted=[LETTER("CU-93", "contract")],
        faults={LETTER: [Fault.GATEWAY_TIMEOUT]},
        search=True,
    ),
]
