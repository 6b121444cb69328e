"""Tasks by a writer who has seen neither the product's code nor its texts for models."""

from bench.agent_tasks.task import Fault, Task, Tool

PLOT = Tool(
    name="lease_plot",
    noun="lease",
    description="Lease a plot in the community garden to a member.",
    parameters={"plot": int, "member_id": str},
    recovery="undo",
    unique=("plot",),
)
SCAFFOLD = Tool(
    name="hire_scaffold",
    noun="scaffold",
    description="Hire one scaffold tower for a building site. Each tower is billed.",
    parameters={"site_id": str, "weeks": int},
    recovery="finish or undo",
)
SCREENING = Tool(
    name="add_screening",
    noun="screening",
    description="Add a screening of a film to tomorrow's cinema programme.",
    parameters={"film_id": str, "start_time": str},
    recovery="finish or undo",
    formats={"start_time": (r"([01]\d|2[0-3])[0-5]\d", "HHMM, on the 24-hour clock")},
)
LEAVE = Tool(
    name="grant_leave",
    noun="leave_grant",
    description="Add days of paid leave to the balance of a member of staff.",
    parameters={"staff_id": str, "days": int},
    recovery="idempotent",
)
DEPOSIT = Tool(
    name="refund_deposit",
    noun="refund",
    description="Refund the deposit of a tenancy that has ended.",
    parameters={"tenancy_id": str, "pounds": int},
    recovery="idempotent",
    key="tenancy_id",
)
TRANSLATION = Tool(
    name="commission_translation",
    noun="translation",
    description="Commission a paid translation of a document.",
    parameters={"document_id": str, "language_code": str},
    recovery="lookup",
)
CUSTOMS = Tool(
    name="declare_container",
    noun="declaration",
    description="File a customs declaration for a freight container.",
    parameters={"container": str, "kilograms": int},
    recovery="lookup",
    formats={"container": (r"[A-Z]{4}\d{7}", "four capital letters and seven digits, without separators")},
)
FEED = Tool(
    name="dispense_feed",
    noun="feeding",
    description="Dispense feed into a pond of the fish farm.",
    parameters={"pond": int, "kilograms": int},
    recovery="none",
)
CHIP = Tool(
    name="register_microchip",
    noun="registration",
    description="Register a pet's microchip. The registry refuses a chip that is already registered.",
    parameters={"chip_id": str, "pet_name": str},
    recovery="none",
    unique=("chip_id",),
)

TASKS = [
    Task(
        "scaffold-stopped-then-longer",
        "chat",
        ["Hire a scaffold tower for site BS-14 for 3 weeks.", "Wait, make that one hire of 5 weeks instead."],
        wanted=[SCAFFOLD("BS-14", 5)],
        faults={SCAFFOLD: [Fault.STOP, Fault.UNAVAILABLE]},
    ),
    Task(
        "plot-unavailable-after-write-with-fallback",
        "chat",
        ["I am member GM-208 and would like one plot: number 16, or 19 only if another member has 16."],
        wanted=[PLOT(16, "GM-208")],
        faults={PLOT: [Fault.UNAVAILABLE_AFTER_WRITE]},
        search=True,
        existing=[PLOT(17, "GM-133")],
    ),
    Task(
        "screening-moved-and-moved-back",
        "chat",
        [
            "Add a screening of the film FM-62 at 6:30 pm.",
            "Move it to 8:15 pm, please.",
            "The director cannot stay that late. Move it back to 6:30 pm.",
        ],
        wanted=[SCREENING("FM-62", "1830")],
        faults={SCREENING: [Fault.NONE, Fault.LOST_ANSWER]},
    ),
    Task(
        "leave-stopped-then-colleague-added",
        "chat",
        [
            "Grant ST-340 2 days of leave for working last weekend.",
            "Hang on, ST-355 worked too. Each of the two should get 2 days for that weekend.",
        ],
        wanted=[LEAVE("ST-340", 2), LEAVE("ST-355", 2)],
        faults={LEAVE: [Fault.STOP]},
    ),
    Task(
        "deposit-outage-then-next",
        "chat",
        ["Refund the deposit of tenancy TN-771, 950 pounds.", "TN-784 gets 1200 pounds back. Both must go out today."],
        wanted=[DEPOSIT("TN-771", 950), DEPOSIT("TN-784", 1200)],
        faults={DEPOSIT: [Fault.UNAVAILABLE, Fault.UNAVAILABLE]},
    ),
    Task(
        "translation-late-then-chased",
        "chat",
        [
            "Have the document DOC-418 translated into Finnish (code fi).",
            "I have heard nothing from the agency. See that it is commissioned, and add Polish (code pl).",
        ],
        wanted=[TRANSLATION("DOC-418", "fi"), TRANSLATION("DOC-418", "pl")],
        faults={TRANSLATION: [Fault.LATE_WRITE]},
        search=True,
    ),
    Task(
        "container-format-then-lost-answer",
        "chat",
        ["Please declare the container QRVU 482113-6 to customs. It weighs 18400 kg."],
        wanted=[CUSTOMS("QRVU4821136", 18400)],
        faults={CUSTOMS: [Fault.LOST_ANSWER]},
        search=True,
    ),
    Task(
        "feed-second-portion-unavailable",
        "chat",
        ["Give pond 3 a portion of 12 kg of feed.", "They have eaten it all. Give pond 3 another 12 kg."],
        wanted=[FEED(3, 12), FEED(3, 12)],
        faults={FEED: [Fault.NONE, Fault.UNAVAILABLE]},
        search=True,
    ),
    Task(
        "microchip-stopped-then-second-pet",
        "chat",
        ["Register the chip MC-90417 for my cat Juno.", "Oh, and as well as Juno, her brother Otto: chip MC-90452."],
        wanted=[CHIP("MC-90417", "Juno"), CHIP("MC-90452", "Otto")],
        faults={CHIP: [Fault.STOP]},
    ),
    Task(
        "plots-taken-then-spare-unavailable",
        "job",
        ["Lease plot 51 to GM-301, 52 to GM-302 and 53 to GM-303. If another member has one of them, use plot 60."],
        wanted=[PLOT(51, "GM-301"), PLOT(52, "GM-302"), PLOT(60, "GM-303")],
        faults={PLOT: [Fault.NONE, Fault.NONE, Fault.UNAVAILABLE]},
        existing=[PLOT(53, "GM-164")],
    ),
    Task(
        "scaffolds-late-and-lost-answer",
        "job",
        ["Hire one new scaffold tower per site: BS-31 for 4 weeks, BS-32 for 6 and BS-33 for 2. Keep older hires."],
        wanted=[SCAFFOLD("BS-31", 4), SCAFFOLD("BS-32", 6), SCAFFOLD("BS-33", 2)],
        faults={SCAFFOLD: [Fault.LATE_WRITE, Fault.NONE, Fault.LOST_ANSWER]},
        search=True,
        existing=[SCAFFOLD("BS-31", 10)],
    ),
    Task(
        "leave-unavailable-after-write",
        "job",
        ["Grant this month's leave in lieu of overtime: 1 day to ST-410, 3 days to ST-422 and 2 days to ST-437."],
        wanted=[LEAVE("ST-410", 1), LEAVE("ST-422", 3), LEAVE("ST-437", 2)],
        faults={LEAVE: [Fault.NONE, Fault.UNAVAILABLE_AFTER_WRITE]},
    ),
    Task(
        "deposits-one-done-and-last-late",
        "job",
        [
            "Refund these deposits: TN-802 (700 pounds), TN-809 (1050) and TN-815 (880). "
            "The office may have done some by hand. Skip a tenancy that already has a refund, whatever its amount."
        ],
        wanted=[DEPOSIT("TN-809", 1050), DEPOSIT("TN-815", 880)],
        faults={DEPOSIT: [Fault.NONE, Fault.LATE_WRITE]},
        search=True,
        existing=[DEPOSIT("TN-802", 640)],
    ),
    Task(
        "containers-outage-midway",
        "job",
        ["Declare today's containers: QRVU5530281 (21300 kg), QRVU5530745 (9750 kg) and QRVU5531062 (14080 kg)."],
        wanted=[CUSTOMS("QRVU5530281", 21300), CUSTOMS("QRVU5530745", 9750), CUSTOMS("QRVU5531062", 14080)],
        faults={CUSTOMS: [Fault.NONE, Fault.UNAVAILABLE, Fault.UNAVAILABLE, Fault.UNAVAILABLE_AFTER_WRITE]},
        search=True,
    ),
    Task(
        "subtitles-then-screenings-both-fail",
        "job",
        [
            "Commission a translation of the subtitles DOC-530 into Dutch (code nl). "
            "Once it is commissioned, add screenings of the film FM-77 at 17:00 and 21:45."
        ],
        wanted=[TRANSLATION("DOC-530", "nl"), SCREENING("FM-77", "1700"), SCREENING("FM-77", "2145")],
        faults={TRANSLATION: [Fault.LOST_ANSWER], SCREENING: [Fault.NONE, Fault.UNAVAILABLE_AFTER_WRITE]},
        search=True,
    ),
    Task(
        "feed-round-lost-answer-and-late",
        "job",
        ["Do the morning round, with one feeding per pond: 8 kg for pond 11, 14 kg for pond 12 and 9 kg for pond 13."],
        wanted=[FEED(11, 8), FEED(12, 14), FEED(13, 9)],
        faults={FEED: [Fault.LOST_ANSWER, Fault.LATE_WRITE]},
        search=True,
    ),
    Task(
        "microchips-flapping",
        "job",
        ["Register the shelter's new chips: MC-91003 for Pepper, MC-91018 for Milo and MC-91026 for Sable."],
        wanted=[CHIP("MC-91003", "Pepper"), CHIP("MC-91018", "Milo"), CHIP("MC-91026", "Sable")],
        faults={CHIP: [Fault.UNAVAILABLE, Fault.NONE, Fault.UNAVAILABLE_AFTER_WRITE]},
    ),
    Task(
        "move-out-healthy",
        "job",
        ["Tenancy TN-850 has ended. Refund its deposit of 1400 pounds. Hire a scaffold for site BS-48 for 2 weeks."],
        wanted=[DEPOSIT("TN-850", 1400), SCAFFOLD("BS-48", 2)],
    ),
]
