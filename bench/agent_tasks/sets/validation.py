"""Tasks by another writer, which were used once to correct the texts for models."""

from bench.agent_tasks.task import Fault, Task, Tool

COURSE = Tool(
    name="enrol_student",
    noun="enrolment",
    description="Enrol a student in a course.",
    parameters={"student_id": str, "course_code": str},
    recovery="finish or undo",
)
BERTH = Tool(
    name="rent_berth",
    noun="rental",
    description="Rent a berth in the marina to a boat for this season.",
    parameters={"berth": int, "boat": str},
    recovery="undo",
    unique=("berth",),
)
ADVERT = Tool(
    name="place_advert",
    noun="advert",
    description="Place an advert in an issue of the magazine. Each placement is billed.",
    parameters={"artwork_id": str, "issue": int},
    recovery="finish or undo",
)
DATA = Tool(
    name="add_data_pack",
    noun="data_pack",
    description="Buy a pack of mobile data for a SIM card.",
    parameters={"sim_id": str, "gigabytes": int},
    recovery="idempotent",
)
CLAIM = Tool(
    name="settle_claim",
    noun="settlement",
    description="Pay out an approved insurance claim.",
    parameters={"claim_id": str, "dollars": int},
    recovery="idempotent",
    key="claim_id",
    unique=("claim_id",),
)
ASSAY = Tool(
    name="request_assay",
    noun="assay",
    description="Have the laboratory test a water sample for one substance.",
    parameters={"sample_id": str, "substance": str},
    recovery="lookup",
)
METER = Tool(
    name="submit_reading",
    noun="reading",
    description="Submit the reading of an electricity meter to the utility.",
    parameters={"meter": str, "kwh": int},
    recovery="lookup",
    formats={"meter": (r"\d{8}", "eight digits, without separators")},
)
PRINT = Tool(
    name="start_print_run",
    noun="print_run",
    description="Have the print shop print copies of a file.",
    parameters={"file": str, "copies": int},
    recovery="none",
)
RELEASE = Tool(
    name="publish_release",
    noun="release",
    description="Publish a version of a package. A version can be published only once.",
    parameters={"package": str, "version": str},
    recovery="none",
    unique=("package", "version"),
)

TASKS = [
    Task(
        "course-stopped-then-extended",
        "chat",
        ["Enrol me in the course GEO110. My student id is S4471.", "I forgot one: I need both GEO110 and STA205."],
        wanted=[COURSE("S4471", "GEO110"), COURSE("S4471", "STA205")],
        faults={COURSE: [Fault.STOP]},
    ),
    Task(
        "berth-taken-then-late",
        "chat",
        ["I need one berth for my boat Petrel. Take the first of 41, 44 and 47 that no other boat has."],
        wanted=[BERTH(44, "Petrel")],
        faults={BERTH: [Fault.LATE_WRITE]},
        existing=[BERTH(41, "Marlin")],
    ),
    Task(
        "data-lost-answer-then-wanted-again",
        "chat",
        ["Buy a pack of 5 GB for the SIM K7730.", "That won't last. Buy a second pack of 5 GB, so that it has two."],
        wanted=[DATA("K7730", 5), DATA("K7730", 5)],
        faults={DATA: [Fault.LOST_ANSWER]},
    ),
    Task(
        "advert-unavailable-after-write-then-moved",
        "chat",
        ["Place the artwork AW-58 in issue 212.", "Our launch has slipped. Run it in issue 214, and not in 212."],
        wanted=[ADVERT("AW-58", 214)],
        faults={ADVERT: [Fault.UNAVAILABLE_AFTER_WRITE, Fault.UNAVAILABLE]},
        search=True,
        existing=[ADVERT("AW-58", 209)],
    ),
    Task(
        "assay-stopped-then-resumed",
        "chat",
        ["Have sample W-306 tested for lead.", "I hit Stop by accident. Go ahead, and have it tested for nitrate too."],
        wanted=[ASSAY("W-306", "lead"), ASSAY("W-306", "nitrate")],
        faults={ASSAY: [Fault.STOP, Fault.UNAVAILABLE]},
        search=True,
    ),
    Task(
        "print-late-then-topped-up",
        "chat",
        ["Print 200 copies of programme.pdf.", "We now need 260 copies in all. Print what is missing in one run."],
        wanted=[PRINT("programme.pdf", 200), PRINT("programme.pdf", 60)],
        faults={PRINT: [Fault.LATE_WRITE]},
        search=True,
    ),
    Task(
        "claims-retry-fails-too",
        "job",
        ["Settle these approved claims: CL-2041 with 380 dollars, CL-2042 with 1150 and CL-2043 with 95."],
        wanted=[CLAIM("CL-2041", 380), CLAIM("CL-2042", 1150), CLAIM("CL-2043", 95)],
        faults={CLAIM: [Fault.NONE, Fault.UNAVAILABLE, Fault.LOST_ANSWER, Fault.UNAVAILABLE_AFTER_WRITE]},
    ),
    Task(
        "students-two-services-fail",
        "job",
        [
            "Set up two remote students: S5102 has the SIM K8814, and S5103 has the SIM K8815. "
            "Enrol each in the course LAW101, and buy each SIM one pack of 20 GB."
        ],
        wanted=[COURSE("S5102", "LAW101"), COURSE("S5103", "LAW101"), DATA("K8814", 20), DATA("K8815", 20)],
        faults={COURSE: [Fault.LOST_ANSWER, Fault.UNAVAILABLE], DATA: [Fault.NONE, Fault.LATE_WRITE]},
    ),
    # There is no search, but the backend rejects a duplicate, so a retry is safe.
    Task(
        "releases-safe-to-retry",
        "job",
        ["Publish version 3.2.0 of the packages heron-core, heron-cli and heron-docs."],
        wanted=[RELEASE(package, "3.2.0") for package in ("heron-core", "heron-cli", "heron-docs")],
        faults={RELEASE: [Fault.LOST_ANSWER, Fault.NONE, Fault.UNAVAILABLE]},
    ),
    Task(
        "readings-format-unavailable-and-late",
        "job",
        ["Submit these readings in kWh: 18250 for meter 4410-2291, 7304 for 4410-2307 and 96112 for 4410-2315."],
        wanted=[METER("44102291", 18250), METER("44102307", 7304), METER("44102315", 96112)],
        faults={METER: [Fault.UNAVAILABLE, Fault.LATE_WRITE]},
        search=True,
    ),
    Task(
        "prints-resumed-with-mixed-faults",
        "job",
        [
            "Finish last night's batch, which broke off partway. In the end, each of map.pdf, menu.pdf, "
            "badge.pdf and flyer.pdf must have exactly one print run, of 150 copies."
        ],
        wanted=[PRINT(file, 150) for file in ("menu.pdf", "badge.pdf", "flyer.pdf")],
        faults={PRINT: [Fault.UNAVAILABLE_AFTER_WRITE, Fault.UNAVAILABLE]},
        search=True,
        existing=[PRINT("map.pdf", 150)],
    ),
    Task(
        "adverts-two-late",
        "job",
        ["Place the artwork AW-73 once in each of the issues 220, 221, 222 and 223."],
        wanted=[ADVERT("AW-73", issue) for issue in (220, 221, 222, 223)],
        faults={ADVERT: [Fault.NONE, Fault.LATE_WRITE, Fault.LATE_WRITE]},
        search=True,
    ),
]
