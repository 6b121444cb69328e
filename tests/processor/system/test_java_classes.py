"""avro-maven-plugin makes today's classes from the folder that the manual names."""

import os
import shutil
import subprocess

from epochfence.broker.java import MAVEN_TIMEOUT_S, find_maven
from epochfence.errors import UsageError
from tests.support.processes.java_program import FOLDER, SCHEMAS
from tests.support.servers.cluster import skip_or_fail


def test_the_generated_classes_have_the_newest_fields(tmp_path):
    try:
        maven = find_maven()
    except UsageError as error:
        skip_or_fail(str(error))
    shutil.copy(FOLDER / "generated" / "pom.xml", tmp_path)
    command = [maven, "--batch-mode", "--quiet", "generate-sources", f"-Dschemas={SCHEMAS}"]
    variables = {"MAVEN_OPTS": "-XX:TieredStopAtLevel=1"} | os.environ
    subprocess.run(command, cwd=tmp_path, env=variables, check=True, timeout=MAVEN_TIMEOUT_S)
    classes = {path.stem: path.read_text("utf-8") for path in tmp_path.rglob("*.java")}
    assert "getLabels" in classes["ToolCall"]
    assert "getContinues" in classes["Checkpoint"]
    assert "getTool" in classes["Decision"]
