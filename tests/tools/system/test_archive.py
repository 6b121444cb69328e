"""Old calls leave a log in a file. What the table needs stays, and the audit reads one chain."""

import asyncio
import errno
import shutil
from dataclasses import replace
from itertools import count

import pytest

from epochfence.agents import Fence, KeyConflictError, fenced
from epochfence.audit import export_files, make_report, open_export
from epochfence.audit.live_sources import FileSource
from epochfence.audit.verification.verifier import prove
from epochfence.calls.ledgers import key_use
from epochfence.clients import Compensator, MemoryJournal, Planner, connect
from epochfence.clients.connections import file_reading
from epochfence.clients.ledgers import Ledgers
from epochfence.errors import LogError, UsageError
from epochfence.log.file import archive_commands, records
from epochfence.log.file.database import LogFile
from epochfence.operations.archiving import file as archive_file
from epochfence.operations.archiving import segments
from epochfence.protocol.admission import Parameters
from epochfence.protocol.events import Compensation, Timeout
from epochfence.protocol.vocabulary import RETAIN_UNTIL_ARCHIVED_MS, Cause, Orphans, Outcome, Verdict
from tests.support.logs.archive_checks import assert_verified, whole
from tests.support.logs.file_clock import DAY_MS, FastLog, records_of
from tests.support.logs.file_log import PATIENCE_S, end_processors
from tests.support.logs.personal_data import give_up, personal_calls
from tests.support.processes.verbs import run_verb

OLD = [f"old-{number}" for number in range(24)]


@pytest.fixture
def path(tmp_path, monkeypatch):
    monkeypatch.setattr(records, "PACK_BYTES", 8 << 10)  # so that an archive ends within a pack
    yield tmp_path / "log"
    end_processors(tmp_path / "log")


def is_remembered(log, call_id):
    return log.send(Timeout(log.new_id(), call_id, 1, -1, Cause.OPERATOR, "test", log.now_ms))[0].status is not None


def test_programs_go_on_while_the_command_archives(path, tmp_path):
    with FastLog(path, 100) as log:
        log.calls(OLD, 20_000, 20_000)
        owed, slow = log.send(log.tool_call("owed", b"seat 12"), log.tool_call("slow", b"x" * 500))
        give_up(log, owed)
        log.send(log.entry("conversation/long", b"first"), log.entry("conversation/over", b"only"))
        log.now_ms += 95 * DAY_MS
        log.send(log.result(slow, b"at last"), log.entry("conversation/long", b"second"))
    words = "archive", str(tmp_path / "archive"), "--older-than", "90d", "--log", f"file:{path}"
    size = path.stat().st_size

    async def scene():
        undone = asyncio.Queue()

        async def undo(run):
            undone.put_nowait(run.arguments)

        async with connect(f"file:{path}") as log, Planner(log, answer_timeout_ms=60_000) as planner:
            said = await asyncio.to_thread(run_verb, *words, "--apply")
            assert b"archived 53 decisions" in said.stdout, said
            assert (await planner.open("charge", b"x" * 500, call_id="slow")).payload == b"at last"
            ledgers = Ledgers(log, "test", answer_timeout_ms=60_000)
            entries = await ledgers.entries(await ledgers.head("conversation/long"))
            assert [entry.body for entry in entries] == [b"first", b"second"]
            assert (await ledgers.head("conversation/over")).count == 0
            async with (
                Compensator(log, {"charge": undo}, journal=MemoryJournal(), settle_ms=None),
                asyncio.timeout(PATIENCE_S),
            ):
                assert await undone.get() == b"seat 12"

    asyncio.run(scene())
    end_processors(path)
    assert path.stat().st_size < size - len(OLD) * 40_000
    assert_verified(whole(path))
    assert b"old-3" in run_verb("audit", "timeline", "old-3", "--log", f"file:{path}").stdout


def test_a_run_that_is_stopped_after_any_order_loses_nothing(path, tmp_path, monkeypatch):
    monkeypatch.setattr(segments, "SEGMENT_DECISIONS", 6)
    monkeypatch.setattr(archive_file, "_DELETE_BATCH_SIZE", 2)
    with FastLog(path, 100) as log:
        for day in range(8):
            log.calls([f"{day}/{number}" for number in range(6)], 900, 900)
            log.now_ms += DAY_MS
    before = records_of(path)
    for tries in count():

        def order(word, value):
            begins = [log.decider._log.start_offset("decisions", number) for number in range(4)]
            step = log.order(word, value)
            if word == archive_commands.DROP and begins != [
                log.decider._log.start_offset("decisions", one) for one in range(4)
            ]:
                raise KeyboardInterrupt
            return step

        with log:
            try:
                log.archive(tmp_path / "archive", 4.5, order)
                assert tries > 4
                assert [is_remembered(log, f"{day}/0") for day in range(8)] == [False] * 4 + [True] * 4
                break
            except KeyboardInterrupt:
                pass
    after = records_of(whole(path))
    assert all(after[place][: len(found)] == found for place, found in before.items() if place[0] != "epoch-table")
    assert_verified(whole(path))
    assert_verified_part(open_export(tmp_path / "archive"))
    shutil.rmtree(tmp_path / "archive" / "000001")
    assert_verified_part(whole(path))
    assert_verified_part(FileSource(path))


def assert_verified_part(archive):
    proof = prove(archive)
    assert proof.findings == []
    assert proof.counts["decisions"]


def test_kept_records_leave_when_their_call_is_archived(path, tmp_path):
    with FastLog(path, 100) as log:
        [slow] = log.send(log.tool_call("slow"))
        log.now_ms += 10 * DAY_MS
        log.archive(tmp_path / "archive", 5)
        with LogFile(path) as file:
            assert len(list(file.read_newest_first("tool-calls", slow.input.partition, b"slow"))) == 1
            with pytest.raises(LogError, match="is archived, and this program has not read it"):
                file_reading.read_decisions_from({slow.input.partition: 0}, file, is_first_read=False)
            log.send(log.result(slow))
            log.now_ms += 10 * DAY_MS
            assert is_remembered(log, "slow")  # a question does not hold the archive back
            log.archive(tmp_path / "archive", 5)
            assert list(file.read_newest_first("tool-calls", slow.input.partition, b"slow")) == []


def open_work(log, kind):
    """Make a call whose end needs the success "needed", or a ledger. Returns its call_id."""
    if kind == "undo":
        log.calls(["needed"])
        log.now_ms += DAY_MS // 2
        give_up(log, *log.send(log.tool_call("undo/needed")))
        return "undo/needed"
    if kind == "rollback":
        log.send(log.entry("conversation/trip", b"{}"))
        log.calls(["needed"])
        log.now_ms += DAY_MS // 2
        rollback = replace(log.tool_call("rollback/1", b'{"conversation": "trip"}'), tool="shop/rollback")
        give_up(log, *log.send(rollback))
        return "rollback/1"
    [opened] = log.send(log.tool_call("outer"))
    log.send(log.entry(f"{kind}/outer@{opened.incarnation}", b"{}"))
    log.calls(["needed"])
    return "outer"


@pytest.mark.parametrize("retention_ms", [RETAIN_UNTIL_ARCHIVED_MS, 3 * DAY_MS])
@pytest.mark.parametrize("kind", ["undo", "rollback", "inner", "start"])
def test_an_archive_stops_before_what_open_work_needs(path, tmp_path, kind, retention_ms):
    with FastLog(path, 100, Parameters(retention_ms)) as log:
        log.calls(["earlier"])
        log.now_ms += 5 * DAY_MS
        waiting = open_work(log, kind)
        log.now_ms += 2 * DAY_MS
        log.send(log.entry("conversation/trip", b"{}", keep_ms=30 * DAY_MS))
        if kind in ("inner", "start"):
            name = f"{kind}/outer@{log.send(log.tool_call('outer'))[0].incarnation}"
            log.send(log.entry(name, b"{}", keep_ms=30 * DAY_MS))
        log.now_ms += 10 * DAY_MS
        assert log.archive(tmp_path / "archive", 4).blocked_by == [waiting]
        with LogFile(path) as file:
            calls = {
                row[2] for n in range(4) for row in file.read_rows("tool-calls", n, 0, file.end_offset("tool-calls", n))
            }
        assert (b"needed" in calls, b"earlier" in calls) == (True, False)
        assert is_remembered(log, "needed") == (retention_ms == RETAIN_UNTIL_ARCHIVED_MS)


def test_a_closed_call_that_needs_a_person_stays(path, tmp_path):
    with FastLog(path, 100) as log:
        log.calls(["earlier"])
        [opened] = log.send(log.tool_call("reported", orphans=Orphans.REPORT))
        give_up(log, opened)
        undone = {"event_id": "u", "call_id": "reported", "epoch": 2, "incarnation": opened.incarnation}
        more = {"execution_id": "e", "outcome": Outcome.OK, "payload": None, "source": "test"}
        log.send(Compensation(**undone, **more, occurred_at_ms=log.now_ms))
        log.send(log.result(opened))
        log.now_ms += 50 * DAY_MS
        assert log.archive(tmp_path / "archive", 5).blocked_by == ["reported"]
        assert (is_remembered(log, "earlier"), is_remembered(log, "reported")) == (False, True)


def test_a_retention_that_was_set_holds(path, tmp_path):
    with FastLog(path, 100, Parameters(60 * DAY_MS)) as log:
        log.calls(["payment"])
        log.now_ms += 50 * DAY_MS
        assert log.archive(tmp_path / "archive", 5).decision_count == 0
        assert log.send(log.tool_call("payment", b""))[0].verdict is Verdict.REJECT


def test_a_step_of_the_clock_archives_nothing(path, tmp_path):
    with FastLog(path, 100) as log:
        log.calls(["payment"])
        log.now_ms += 50 * DAY_MS
        log.ahead_ms += 50 * DAY_MS
        assert log.archive(tmp_path / "archive", 5).decision_count == 0
        log.calls(["after the step"])  # its closing time is before the step
        log.now_ms += DAY_MS
        log.archive(tmp_path / "archive", 5)
        assert is_remembered(log, "after the step")


def test_a_damaged_segment_deletes_nothing(path, tmp_path):
    def stop(word, value):
        if word == archive_commands.DROP:
            raise KeyboardInterrupt
        return log.order(word, value)

    with FastLog(path, 100) as log:
        log.calls(OLD)
        log.now_ms += 50 * DAY_MS
        with pytest.raises(KeyboardInterrupt):
            log.archive(tmp_path / "archive", 5, stop)
        file = tmp_path / "archive" / "000001" / "results" / "0.avro"
        file.write_bytes(file.read_bytes()[:-40] + bytes(40))
        with pytest.raises(LogError, match="was changed"):
            log.archive(tmp_path / "archive", 5)
    assert_verified(FileSource(path))


def test_a_wrong_folder_or_age_is_refused(path, tmp_path):
    with FastLog(path, 100) as log:
        log.calls(["payment"])
        log.now_ms += 50 * DAY_MS
        with pytest.raises(UsageError, match="mount or create it"):
            log.archive(tmp_path / "not mounted" / "archive", 5)
        log.archive(tmp_path / "archive", 5)
        for folder, days, why in ("typo", 5, "that directory"), (".", 5, "not an archive"), ("archive", 0, "at least"):
            with pytest.raises(UsageError, match=why):
                log.archive(tmp_path / folder, days)
        (tmp_path / "archive").rename(tmp_path / "moved")
        log.archive(tmp_path / "moved", 5)
    assert_verified(whole(path))
    with FastLog(tmp_path / "other") as other, pytest.raises(UsageError, match="another log"):
        other.archive(tmp_path / "moved", 5)


def test_a_url_is_refused_and_an_archive_under_its_name_can_be_kept(path, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    log = FastLog(path, 100)
    log.ahead_ms -= 100 * DAY_MS
    with log:
        (tmp_path / "s3:/bucket").mkdir(parents=True)
        archive_more(log, tmp_path / "s3:/bucket/calls", "first")  # where 0.8.0 wrote
        log.calls(["second"])
    options = "--older-than=5d", "--apply", "--trust-clock", f"--log=file:{path}"

    refused = run_verb("archive", "s3://bucket/calls", *options)
    assert (refused.returncode, b"put ./ before the URL" in refused.stderr) == (2, True)
    assert run_verb("archive", "./s3://bucket/calls", *options).returncode == 0
    assert (tmp_path / "s3:/bucket/calls/000002").is_dir()

    (tmp_path / "s3:/bucket/calls").rename(tmp_path / "volume")
    assert run_verb("archive", "volume", *options).returncode == 0
    assert_verified(whole(path))
    assert b"first/0" in run_verb("audit", "find", "first/0", "--since=200d", f"--log=file:{path}").stdout


def archive_more(log, folder, name, **options):
    log.calls([f"{name}/{number}" for number in range(8)])
    log.now_ms += 10 * DAY_MS
    return log.archive(folder, 5, **options)


@pytest.mark.parametrize("has_mount_point", [False, True])
def test_an_unmounted_archive_is_not_started_again(path, tmp_path, has_mount_point):
    folder = tmp_path / "archive"
    with FastLog(path, 100) as log:
        archive_more(log, folder, "first")
        folder.rename(tmp_path / "unmounted")
        if has_mount_point:
            folder.mkdir()
        with pytest.raises(UsageError, match="mount the archive's volume"):
            archive_more(log, folder, "second")
        assert (folder.exists(), is_remembered(log, "second/0")) == (has_mount_point, True)
        (tmp_path / "unmounted").rename(folder)
        assert log.archive(folder, 5).segments == [folder / "000002"]
    assert_verified(whole(path))


def test_a_volume_that_is_unmounted_during_a_run_gets_no_segment(path, tmp_path, monkeypatch):
    folder, export = tmp_path / "archive", segments.export

    def unmount_and_export(*arguments):
        folder.rename(tmp_path / "unmounted")
        export(*arguments)

    with FastLog(path, 100) as log:
        archive_more(log, folder, "first")
        monkeypatch.setattr(segments, "export", unmount_and_export)
        with pytest.raises(UsageError, match="has disappeared"):
            archive_more(log, folder, "second")
    (tmp_path / "unmounted").rename(folder)
    assert_verified(whole(path))


def test_of_two_first_runs_only_one_archives(path, tmp_path):
    def run_another(message):
        if "verifying" in message:
            with pytest.raises(UsageError, match="another `epochfence archive`"):
                log.archive(tmp_path / "other", 5)

    with FastLog(path, 100) as log:
        assert archive_more(log, tmp_path / "archive", "first", progress=run_another).segments
    assert_verified(whole(path))
    assert not list(tmp_path.glob("*-archiving"))


@pytest.mark.parametrize(("lost", "why"), [(1, "lacks older"), (2, "segment before"), (3, "does not end")])
def test_a_partial_copy_does_not_replace_the_archive(path, tmp_path, lost, why):
    with FastLog(path, 100) as log:
        for name in "abc":
            archive_more(log, tmp_path / "archive", name)
        shutil.copytree(tmp_path / "archive", tmp_path / "copy", ignore=shutil.ignore_patterns(f"00000{lost}"))
        with pytest.raises(UsageError, match=why):
            archive_more(log, tmp_path / "copy", "d")
        shutil.rmtree(tmp_path / "archive" / "000001")
        assert log.archive(tmp_path / "archive", 5).segments == [tmp_path / "archive" / "000004"]


def test_erasure_keeps_its_original_if_another_host_ignores_the_lock(path, tmp_path, monkeypatch):
    folder = tmp_path / "archive"

    def verify_and_be_overtaken(source):
        proof = prove(source)
        other = segments.SegmentWriter(FileSource(path), folder)
        other._remove_leftovers()
        other._temp_path.mkdir()
        return proof

    with FastLog(path, 100) as log:
        archive_more(log, folder, "first")
        with monkeypatch.context() as patch:
            patch.setattr(segments, "prove", verify_and_be_overtaken)
            with pytest.raises(UsageError, match="cannot write"):
                log.archive(folder, 5, without_bodies=True)
        (folder / ".unfinished" / "manifest.json").touch()  # as 0.7 leaves it
        log.archive(folder, 5)
    assert list(folder.iterdir()) == [folder / "000001"]
    assert_verified(whole(path))


def test_the_archive_of_a_copied_log_is_refused(path, tmp_path):
    with FastLog(path, 100):
        pass
    shutil.copy(path, tmp_path / "copy")
    with FastLog(tmp_path / "copy", 90) as copy:
        archive_more(copy, tmp_path / "other", "first")
    with FastLog(path, 100) as log:
        archive_more(log, tmp_path / "archive", "first")
        with pytest.raises(UsageError, match="another copy of this log"):
            log.archive(tmp_path / "other", 5)


@pytest.mark.parametrize("days", [5, 50], ids=["with old calls", "without"])
def test_starting_over_is_needed_and_accepted_once(path, tmp_path, days):
    folder = tmp_path / "archive"
    with FastLog(path, 100) as log:
        archive_more(log, folder, "lost")
        with pytest.raises(UsageError, match="move that directory aside"):
            log.archive(tmp_path / "new", days, start_over=True)
        shutil.rmtree(folder)
        with pytest.raises(UsageError, match="--start-over"):
            archive_more(log, folder, "second")
        log.archive(folder, days, start_over=True)
        with pytest.raises(UsageError, match="omit --start-over"):
            log.archive(folder, days, start_over=True)
        archive_more(log, folder, "third", without_bodies=True)
    assert sorted(one.name for one in folder.iterdir()) == ["000001-without-bodies", "000002-without-bodies"]
    proof = prove(whole(path))
    assert (proof.findings, proof.counts["calls"]) == ([], 16)


def test_a_resource_in_use_keeps_only_its_newest_entry(path, tmp_path):
    with FastLog(path, 100) as log:
        for day in range(10):
            [entered] = log.send(log.entry("resource/stock", b"claim %d" % day, keep_ms=30 * DAY_MS))
            log.now_ms += DAY_MS
        log.now_ms += 10 * DAY_MS
        log.archive(tmp_path / "archive", 5)
    with LogFile(path) as file:
        kept = file.read_newest_first("decisions", entered.input.partition, entered.call_id.encode())
        assert [row[0] + 1 for row in kept] == [entered.seq]


def test_a_compensator_without_a_journal_skips_finished_calls(path, monkeypatch):
    monkeypatch.setattr(file_reading, "_TAIL_SIZE", 2)
    with FastLog(path, 100) as log:
        give_up(log, *log.send(log.tool_call("owed", b"seat 12")))
        personal_calls(log, "undone")
        for day in range(10):
            log.calls([f"{day}/{number}" for number in range(20)], 100)
    read, undone = [], asyncio.Queue()
    monkeypatch.setattr(Compensator, "_on_decision", lambda self, found: read.append(found.decision.call_id))

    async def undo(run):
        undone.put_nowait(run.arguments)

    async def scene():
        async with (
            connect(f"file:{path}") as log,
            Compensator(log, {"charge": undo}, journal=MemoryJournal(), settle_ms=None) as one,
        ):
            assert await asyncio.wait_for(undone.get(), PATIENCE_S) == b"seat 12"
            one.stop(0)

    asyncio.run(scene())
    assert (undone.empty(), len([one for one in read if one != "owed"])) == (True, 8)


def test_a_short_archive_within_a_pack_does_not_make_the_file_grow(path, tmp_path, monkeypatch):
    monkeypatch.setattr(records, "PACK_BYTES", 128 << 10)
    with FastLog(path, 100) as log:
        for day in range(12):
            log.calls([f"{day}/{number}" for number in range(100)], 64, 64)
            log.now_ms += DAY_MS
        before, after = log.archive(tmp_path / "archive", 10.5).size_bytes
    assert after < before


def test_a_full_disk_deletes_nothing_and_leaves_nothing(path, tmp_path, monkeypatch):
    def full(descriptor):
        raise OSError(errno.ENOSPC, "No space left on device")

    with FastLog(path, 100) as log:
        log.calls(OLD)
        log.now_ms += 50 * DAY_MS
        with monkeypatch.context() as patch, pytest.raises(UsageError, match="No space left"):  # noqa: PT012
            patch.setattr(export_files.ContainerWriter, "finish", full)
            log.archive(tmp_path / "archive", 5)
        assert list((tmp_path / "archive").iterdir()) == []
        assert log.archive(tmp_path / "archive", 5).decision_count == 2 * len(OLD)


def test_the_command_says_why_old_calls_stay(path, tmp_path):
    log = FastLog(path, 100)
    log.ahead_ms -= 100 * DAY_MS  # the machine was off since then
    with log:
        log.calls(["payment"])
        give_up(log, *log.send(log.tool_call("owed")))
    words = "archive", str(tmp_path / "archive"), "--older-than", "90d", "--log", f"file:{path}"
    for more in (), ("--apply",):
        said = run_verb(*words, *more)
        assert (said.returncode, b" 0 decisions" in said.stdout, b"add --trust-clock" in said.stdout) == (1, True, True)
    said = run_verb(*words, "--apply", "--trust-clock", "--without-bodies")
    assert b"archived 4 decisions" in said.stdout
    assert (said.returncode, b"first 'owed'" in said.stdout, b"clock" in said.stdout) == (1, True, False)


def test_a_call_directly_after_a_restart_does_not_hold_earlier_calls_back(path, tmp_path):
    with FastLog(path, 100) as log:
        for name in "first", "second":
            log.now_ms += 40 * DAY_MS
            log.ahead_ms += 40 * DAY_MS
            log.calls([f"{name}/{number}" for number in range(12)])
        log.now_ms += DAY_MS
        log.calls(["a day later"])
        done = log.archive(tmp_path / "archive", 5)
        assert (done.decision_count, done.unexpired_count) == (24, 0)
        assert (is_remembered(log, "first/0"), is_remembered(log, "second/0")) == (False, True)


def test_the_use_of_a_key_outlives_its_archived_call(path, tmp_path):
    undone = []

    @fenced(undo=undone.append, key="order")
    def pay(order: int) -> None: ...

    with FastLog(path, 20) as log:
        (paid,) = log.calls(["key/pay/7"])
        log.send(log.entry(key_use("key/pay/7").name, b'{"incarnation":%d}' % paid.incarnation, 30 * DAY_MS))
        log.calls(OLD)
        log.now_ms += 19 * DAY_MS
        log.archive(tmp_path / "archive", 5)
        assert not any(is_remembered(log, call_id) for call_id in ["key/pay/7", *OLD])
    with Fence.start([pay], connection=f"file:{path}", tenant=None) as fence:
        with pytest.raises(KeyConflictError, match="too old"):
            pay(7)
        assert (list(fence.undo_blocking("key/pay/7").undone), undone) == ([], [])


def test_a_report_names_the_log_file_after_archiving(path, tmp_path):
    with FastLog(path, 100) as log:
        log.calls(OLD, 10, 10)
        log.now_ms += 95 * DAY_MS
        log.archive(tmp_path / "archive", 90)
    assert make_report(whole(path)).log_name == path.name
