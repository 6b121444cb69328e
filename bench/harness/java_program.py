"""The command line of the peer in Kafka Streams."""

from collections.abc import Iterable

from bench.harness.java_build import class_path
from bench.harness.processes import ROOT
from epochfence.broker.java import find_java
from epochfence.protocol.vocabulary import RULES_VERSION

FOLDER = ROOT / "bench" / "processor" / "kafka-streams"
BUILT = ROOT / "build" / "kafka-streams"


def command(jvm_options: Iterable[str], *arguments: str) -> list[str]:
    """The command line of the peer, after building what it needs.

    Raises UsageError where there is no Java, no compiler, no Maven, or no registry that has the jars.
    """
    options = [*jvm_options, f"-Dschemas={ROOT / 'schemas'}", f"-Drules={RULES_VERSION}"]
    options += ["-cp", class_path(FOLDER, BUILT)]
    return [find_java(), "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn", *options, "Peer", *arguments]
