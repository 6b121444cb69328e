import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import org.apache.kafka.common.utils.Utils;

/**
 * The fold of docs/protocol.md, row by row, and the decision's bytes. One for a task: it is used again and again.
 *
 * <p>Not here, since Kafka Streams has no place for it: the chain, the checkpoint, forgetting, and `seq` after a restart.
 * Not here, since the data set does not need it: labels, and an operator's compensation of a reported effect.
 */
final class Fold {
    private static final int MAX_CALL_ID_BYTES = 256;
    private static final long MAX_TIMEOUT_MS = 30L * 24 * 3600 * 1000;
    private static final long RETENTION_MS = 86_400_000;
    private static final int MAX_BODY_BYTES = 262_144;
    private static final int REMEMBERED_ORPHANS = 32;
    private static final byte[] NO_BYTES = {};

    private final int partitions;
    private final Wire.Writer out = new Wire.Writer();
    private long seq;
    private long streamTimeMs;

    // Of the decision that is being made.
    private int verdict;
    private int reason;
    private boolean orphaned;
    private int action;
    private byte[] topic;
    private int partition;
    private long offset;
    private long timestampMs;

    /** The record after the decision; null where there is none. */
    CallRecord after;

    Fold(int partitions) {
        this.partitions = partitions;
    }

    /** Where the event came from. */
    void at(byte[] topic, int partition, long offset, long timestampMs) {
        this.topic = topic;
        this.partition = partition;
        this.offset = offset;
        this.timestampMs = timestampMs;
        streamTimeMs = Math.max(streamTimeMs, timestampMs);
    }

    /** Why the event is not admitted, or NONE. */
    int refusal(Event event, byte[] key) {
        if (event == null) {
            return Words.UNDECODABLE;
        }
        if (key == null || Utils.toPositive(Utils.murmur2(key)) % partitions != partition
                || !Arrays.equals(key, event.callId)) {
            return Words.MISROUTED;
        }
        if (key.length == 0 || key.length > MAX_CALL_ID_BYTES || key[0] == 0) {
            return Words.MALFORMED;
        }
        return event.kind == Words.TOOL_CALL ? callRefusal(event) : Words.NONE;
    }

    private int callRefusal(Event event) {
        if (event.timeoutMs < 1 || event.timeoutMs > MAX_TIMEOUT_MS || event.maxEpochs < 2 || event.maxEpochs > 100
                || event.tool.length == 0 || event.runner.length == 0
                || event.policy == Words.REPLAY && event.idempotencyKey.length == 0) {
            return Words.MALFORMED;
        }
        if (event.body != null && event.body.length > MAX_BODY_BYTES) {
            return Words.OVERSIZED;
        }
        return timestampMs - event.occurredAtMs > RETENTION_MS ? Words.EXPIRED : Words.NONE;
    }

    /** The decision about an event that is not admitted. */
    byte[] refused(Event event, byte[] key, int why) {
        seq++;
        begin(Words.REJECT, why);
        after = null;
        return aboutNoRecord(event, event == null ? (key == null ? NO_BYTES : key) : event.callId);
    }

    /** The decision about an admitted event on the record of its call, which it changes: it is `after` then. */
    byte[] decide(CallRecord record, Event event) {
        seq++;
        begin(Words.REJECT, Words.NONE);
        after = record;
        if (record == null) {
            return onNoRecord(event);
        }
        record.seq = seq;
        record.callSeq++;
        step(record, event);
        if (record.arguments != null && record.orphans != Words.COMPENSATE_ORPHANS
                && record.committedOutcome == Words.SUCCESS) {
            record.arguments = null;
        }
        if (record.closedAtMs == Wire.NULL && record.isClosed()) {
            record.closedAtMs = streamTimeMs;
        }
        return aboutRecord(event);
    }

    private void begin(int verdict, int reason) {
        this.verdict = verdict;
        this.reason = reason;
        orphaned = false;
        action = -1;
    }

    private byte[] onNoRecord(Event event) {
        if (event.kind == Words.TOOL_CALL) { // 1
            after = CallRecord.opened(event, offset, timestampMs, seq);
            begin(Words.OPEN, Words.NONE);
            sendCall();
            return aboutRecord(event);
        }
        if (event.kind == Words.TIMEOUT && event.epoch == 1 && event.incarnation == Wire.NULL) { // 5
            after = CallRecord.cancelled(event, timestampMs, seq);
            after.closedAtMs = streamTimeMs;
            begin(Words.FENCE, Words.FENCED_BEFORE_OPEN);
            return aboutRecord(event);
        }
        int illFormed = illFormed(event); // 6, 7
        reason = illFormed != Words.NONE ? illFormed : Words.UNKNOWN_CALL;
        orphaned = event.tellsOfEffect();
        return aboutNoRecord(event, event.callId);
    }

    private void step(CallRecord record, Event event) {
        if (event.kind == Words.TOOL_CALL) { // 2, 3, 4
            reason = record.status == Words.CANCELLED ? Words.FENCED_BEFORE_OPEN
                    : Arrays.equals(record.callDigest, CallRecord.callDigest(event)) ? Words.DUPLICATE : Words.CONFLICT;
            return;
        }
        boolean unnamed = event.kind == Words.TIMEOUT && event.incarnation == Wire.NULL;
        if (event.incarnation != record.incarnation && !unnamed) { // 8
            reason = Words.WRONG_INCARNATION;
            orphaned = event.tellsOfEffect();
            return;
        }
        int illFormed = illFormed(event);
        if (illFormed != Words.NONE) { // 9
            reason = illFormed;
            orphan(event);
            return;
        }
        if (event.epoch > record.liveEpoch) { // 10
            reason = Words.FUTURE_EPOCH;
            orphan(event);
        } else if (event.epoch < record.liveEpoch) { // 11
            reason = Words.STALE_EPOCH;
            orphan(event);
        } else if (event.kind == Words.TIMEOUT) {
            timeout(record, event);
        } else if (event.kind == Words.RESULT) {
            result(record, event);
        } else {
            compensation(record, event);
        }
        if (event.kind == Words.COMPENSATION && isDoubleCompensation(record, event)) {
            reason = Words.DOUBLE_COMPENSATION;
        }
    }

    private int illFormed(Event event) {
        if (event.epoch < 1) { // NULL is less than 1 too
            return Words.MALFORMED;
        }
        if (event.kind == Words.TIMEOUT) {
            return Words.NONE;
        }
        if (event.executionId.length == 0) {
            return Words.MALFORMED;
        }
        if (event.body == null) {
            return event.outcome == Words.SUCCESS ? Words.MALFORMED : Words.NONE;
        }
        return event.body.length > MAX_BODY_BYTES ? Words.OVERSIZED : Words.NONE;
    }

    private void timeout(CallRecord record, Event event) {
        if (record.status == Words.CANCELLED) { // 12
            reason = Words.CLOSED;
        } else if (event.cause == Words.OPERATOR && (record.status == Words.ESCALATED || record.unsettled)) { // 13
            fence(Words.NONE, false);
        } else if (record.status == Words.COMMITTED && record.liveEpochIsDone()) { // 14
            reason = Words.ALREADY_COMMITTED;
        } else if (record.liveEpoch >= record.maxEpochs) { // 15
            escalate(record);
        } else { // 16, 17
            fence(Words.NONE, mayReplay(record, event.cause));
        }
    }

    private void result(CallRecord record, Event event) {
        if (record.kind == Words.KIND_COMPENSATION) { // 18
            reason = Words.WRONG_SPEAKER;
            orphan(event);
        } else if (record.status == Words.COMMITTED) { // 20, 21
            if (event.outcome == record.committedOutcome
                    && Arrays.equals(CallRecord.bodyDigest(event.body), record.contentDigest)) {
                reason = Words.DUPLICATE;
            } else {
                reason = Words.CONFLICT;
                orphan(event);
            }
        } else if (event.outcome == Words.UNKNOWN
                || event.outcome == Words.FAILURE && (event.epoch != 1 || record.suspected)) { // 22
            if (event.outcome == Words.UNKNOWN) {
                noteEvidence(event);
            }
            fence(Words.OUTCOME_UNKNOWN, mayReplay(record, Words.DEADLINE));
        } else { // 23
            commit(record, Words.BY_RESULT, event.outcome);
            record.contentDigest = CallRecord.bodyDigest(event.body);
        }
    }

    private void compensation(CallRecord record, Event event) {
        if (record.kind == Words.KIND_CALL) { // 19
            reason = Words.WRONG_SPEAKER;
        } else if (record.liveEpochIsDone()) { // 24
            reason = Words.DUPLICATE;
        } else if (event.outcome == Words.OK) { // 25, 26
            if (record.status == Words.COMMITTED) {
                verdict = Words.SETTLE;
                record.settledEpoch = record.liveEpoch;
            } else {
                commit(record, Words.BY_COMPENSATION, Words.OK);
            }
            if (record.orphanEpoch == Wire.NULL || record.liveEpoch > record.orphanEpoch) {
                record.unsettled = false;
            }
        } else if (record.liveEpoch >= record.maxEpochs) { // 27
            escalate(record);
        } else {
            fence(Words.COMPENSATION_FAILED, false);
        }
    }

    private boolean mayReplay(CallRecord record, int cause) {
        return record.policy == Words.REPLAY && record.status == Words.INFLIGHT
                && (cause == Words.DEADLINE || cause == Words.WATCHDOG) && record.liveEpoch + 2 <= record.maxEpochs;
    }

    private void fence(int why, boolean replay) {
        verdict = Words.FENCE;
        reason = why;
        raise(replay ? Words.KIND_CALL : Words.KIND_COMPENSATION);
    }

    private void raise(int kind) {
        after.liveEpoch++;
        after.liveSinceMs = timestampMs;
        after.kind = kind;
        after.closedAtMs = Wire.NULL;
        if (kind == Words.KIND_CALL) {
            sendCall();
            return;
        }
        if (after.status != Words.COMMITTED) {
            after.status = Words.COMPENSATING;
        }
        if (after.keyFirstEpoch == Wire.NULL
                || after.orphanEpoch != Wire.NULL && after.orphanEpoch >= after.keyFirstEpoch) {
            after.keyNumber++;
            after.keyFirstEpoch = after.liveEpoch;
            after.firstOkExecution = null;
        }
        after.compensationsSent++;
        action = Words.ACTION_COMPENSATE;
    }

    private void sendCall() {
        after.callsSent++;
        action = Words.ACTION_CALL;
    }

    private void escalate(CallRecord record) {
        if (record.status != Words.COMMITTED) {
            record.status = Words.ESCALATED;
        }
        verdict = Words.ESCALATE;
        reason = Words.EPOCHS_EXHAUSTED;
    }

    private void commit(CallRecord record, int by, int outcome) {
        verdict = Words.COMMIT;
        record.status = Words.COMMITTED;
        record.committedEpoch = record.liveEpoch;
        record.committedBy = by;
        record.committedOutcome = outcome;
        record.commitSeq = record.seq;
    }

    private void noteEvidence(Event event) {
        if (event.body != null && event.body.length <= MAX_BODY_BYTES) {
            after.evidence = event.body;
        }
    }

    private void orphan(Event event) {
        if (!event.tellsOfEffect()
                || after.status == Words.COMMITTED && after.committedOutcome == Words.SUCCESS) {
            return;
        }
        noteEvidence(event);
        if (after.status == Words.INFLIGHT) {
            after.suspected = true;
            return;
        }
        CallRecord.Orphan orphan = new CallRecord.Orphan(CallRecord.digest(event.executionId), event.outcome);
        if (after.rememberedOrphans.stream().anyMatch(orphan::is)) {
            return;
        }
        List<CallRecord.Orphan> remembered = new ArrayList<>(after.rememberedOrphans);
        remembered.add(orphan);
        int first = Math.max(0, remembered.size() - REMEMBERED_ORPHANS);
        after.rememberedOrphans = remembered.subList(first, remembered.size());
        orphaned = true;
        if (after.orphans != Words.COMPENSATE_ORPHANS) {
            after.orphanEpoch = after.liveEpoch;
            after.closedAtMs = Wire.NULL;
            return;
        }
        after.unsettled = true;
        after.orphanEpoch = after.liveEpoch;
        after.closedAtMs = Wire.NULL;
        if (after.liveEpoch < after.maxEpochs) {
            raise(Words.KIND_COMPENSATION);
        } else if (after.status != Words.COMMITTED) {
            after.status = Words.ESCALATED;
        }
    }

    private boolean isDoubleCompensation(CallRecord record, Event event) {
        if (event.outcome != Words.OK || record.keyFirstEpoch == Wire.NULL
                || event.epoch < record.keyFirstEpoch || event.epoch > record.liveEpoch) {
            return false;
        }
        byte[] execution = CallRecord.digest(event.executionId);
        if (record.firstOkExecution == null) {
            record.firstOkExecution = execution;
            return false;
        }
        return !Arrays.equals(record.firstOkExecution, execution);
    }

    // ---- the decision's bytes, in the order of decision.avsc ---------------------------------------------------

    private byte[] aboutRecord(Event event) {
        start(event, after.callId, after.callSeq);
        out.numberOrNull(after.incarnation).number(after.liveEpoch).positionOrNull(after.status)
                .numberOrNull(after.committedEpoch).positionOrNull(after.committedBy)
                .positionOrNull(after.committedOutcome).numberOrNull(after.commitSeq).flag(after.unsettled)
                .flag(orphaned);
        out.bytesOrNull(verdict == Words.COMMIT && event.kind == Words.RESULT ? event.body : null);
        if (action < 0) {
            out.number(0);
        } else {
            dispatch();
        }
        return finished(after.tool, after.hasReportedEffect());
    }

    private void dispatch() {
        boolean isCall = action == Words.ACTION_CALL;
        out.number(1).number(action).bytes(after.tool).bytesOrNull(after.arguments).number(after.liveEpoch)
                .number(after.incarnation).bytesOrNull(isCall ? after.runner : null)
                .bytes(isCall ? after.effectiveKey() : after.compensationKey())
                .bytesOrNull(isCall ? null : after.effectiveKey()).bytesOrNull(isCall ? null : after.evidence)
                .number(after.timeoutMs).number(isCall ? after.callsSent : after.compensationsSent)
                .raw(Words.DISPATCH_GROWTH);
    }

    private byte[] aboutNoRecord(Event event, byte[] callId) {
        start(event, callId, 0);
        out.number(0).number(0).number(0).number(0).number(0).number(0).number(0).flag(false).flag(orphaned)
                .number(0).number(0);
        return finished(null, false);
    }

    private void start(Event event, byte[] callId, long callSeq) {
        out.begin(Words.DECISION_HEADER).number(seq).bytes(callId).number(callSeq).number(verdict).number(reason);
        if (event == null) {
            out.number(Words.NO_EVENT).number(0).number(0).number(0).number(0);
        } else {
            out.number(event.kind).numberOrNull(event.epoch).positionOrNull(event.outcome)
                    .positionOrNull(event.cause).bytesOrNull(event.executionId);
        }
        out.bytes(topic).number(partition).number(offset).number(timestampMs)
                .bytes(event == null ? NO_BYTES : event.eventId);
    }

    private byte[] finished(byte[] tool, boolean reported) {
        boolean kept = false; // the workload has no operator
        return out.number(Words.RULES_VERSION).bytesOrNull(tool).flag(kept).flag(reported).raw(Words.DECISION_GROWTH)
                .number(System.currentTimeMillis()).number(0).finished();
    }
}
