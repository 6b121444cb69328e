import java.nio.ByteBuffer;
import java.nio.charset.StandardCharsets;
import java.security.MessageDigest;
import java.security.NoSuchAlgorithmException;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;

/** The folded state of one call: the fields of call_record.avsc that the fold of calls needs. */
final class CallRecord {
    private static final byte[] NOTHING = {};
    private static final int SYMBOLS = 64;

    record Orphan(byte[] executionDigest, int outcome) {
        boolean is(Orphan other) {
            return outcome == other.outcome && Arrays.equals(executionDigest, other.executionDigest);
        }
    }

    byte[] callId;
    long incarnation = Wire.NULL;
    long seq;
    long callSeq;
    long openedAtMs;
    long liveEpoch;
    long liveSinceMs;
    int kind;
    int status;
    long committedEpoch = Wire.NULL;
    int committedBy = -1;
    int committedOutcome = -1;
    long commitSeq = Wire.NULL;
    byte[] contentDigest;
    byte[] callDigest;
    byte[] tool;
    byte[] arguments;
    byte[] idempotencyKey;
    int policy;
    int orphans;
    long timeoutMs;
    long maxEpochs;
    byte[] runner;
    boolean suspected;
    byte[] evidence;
    boolean unsettled;
    long orphanEpoch = Wire.NULL;
    List<Orphan> rememberedOrphans = List.of();
    int keyNumber;
    long keyFirstEpoch = Wire.NULL;
    byte[] firstOkExecution;
    long settledEpoch = Wire.NULL;
    int callsSent;
    int compensationsSent;
    long closedAtMs = Wire.NULL;

    static CallRecord opened(Event event, long offset, long timestampMs, long seq) {
        CallRecord record = new CallRecord();
        record.callId = event.callId;
        record.incarnation = offset;
        record.seq = seq;
        record.callSeq = 1;
        record.openedAtMs = timestampMs;
        record.liveEpoch = 1;
        record.liveSinceMs = timestampMs;
        record.kind = Words.KIND_CALL;
        record.status = Words.INFLIGHT;
        record.callDigest = callDigest(event);
        record.tool = event.tool;
        record.arguments = event.body;
        record.idempotencyKey = event.idempotencyKey;
        record.policy = event.policy;
        record.orphans = event.orphans;
        record.timeoutMs = event.timeoutMs;
        record.maxEpochs = event.maxEpochs;
        record.runner = event.runner;
        return record;
    }

    static CallRecord cancelled(Event event, long timestampMs, long seq) {
        CallRecord record = new CallRecord();
        record.callId = event.callId;
        record.seq = seq;
        record.callSeq = 1;
        record.openedAtMs = timestampMs;
        record.liveEpoch = 2;
        record.liveSinceMs = timestampMs;
        record.kind = Words.KIND_COMPENSATION;
        record.status = Words.CANCELLED;
        record.tool = NOTHING;
        record.idempotencyKey = NOTHING;
        record.orphans = Words.REPORT_ORPHANS;
        record.runner = NOTHING;
        return record;
    }

    boolean liveEpochIsDone() {
        return liveEpoch == committedEpoch || liveEpoch == settledEpoch;
    }

    boolean hasReportedEffect() {
        if (orphanEpoch == Wire.NULL || committedEpoch == Wire.NULL || orphans == Words.COMPENSATE_ORPHANS) {
            return false;
        }
        return (settledEpoch == Wire.NULL ? committedEpoch : settledEpoch) <= orphanEpoch;
    }

    boolean isClosed() {
        return status == Words.CANCELLED || status == Words.COMMITTED && !unsettled && liveEpochIsDone();
    }

    byte[] effectiveKey() {
        return idempotencyKey.length > 0 ? idempotencyKey : keyWith("");
    }

    byte[] compensationKey() {
        return keyWith(":compensate" + (keyNumber > 1 ? ":" + keyNumber : ""));
    }

    private byte[] keyWith(String suffix) {
        byte[] end = ("@" + incarnation + suffix).getBytes(StandardCharsets.US_ASCII);
        byte[] key = Arrays.copyOf(callId, callId.length + end.length);
        System.arraycopy(end, 0, key, callId.length, end.length);
        return key;
    }

    byte[] encode(Wire.Writer out) {
        out.begin(Words.RECORD_HEADER).bytes(callId).numberOrNull(incarnation).number(seq).number(callSeq)
                .number(openedAtMs).number(liveEpoch).number(liveSinceMs).number(kind).number(status)
                .numberOrNull(committedEpoch).positionOrNull(committedBy).positionOrNull(committedOutcome)
                .numberOrNull(commitSeq).bytesOrNull(contentDigest).bytesOrNull(callDigest).bytes(tool)
                .bytesOrNull(arguments).bytes(idempotencyKey).number(policy).number(orphans).number(timeoutMs)
                .number(maxEpochs).bytes(runner).flag(suspected).bytesOrNull(evidence).flag(unsettled)
                .numberOrNull(orphanEpoch);
        if (!rememberedOrphans.isEmpty()) {
            out.number(rememberedOrphans.size());
            for (Orphan orphan : rememberedOrphans) {
                out.bytes(orphan.executionDigest).number(orphan.outcome);
            }
        }
        return out.number(0).number(keyNumber).numberOrNull(keyFirstEpoch).bytesOrNull(firstOkExecution)
                .numberOrNull(settledEpoch).number(callsSent).number(compensationsSent).numberOrNull(closedAtMs)
                .finished();
    }

    static CallRecord decode(byte[] value) {
        Wire.Reader in = new Wire.Reader(value, Words.HEADER_BYTES);
        CallRecord record = new CallRecord();
        record.callId = in.bytes();
        record.incarnation = in.numberOrNull();
        record.seq = in.number();
        record.callSeq = in.number();
        record.openedAtMs = in.number();
        record.liveEpoch = in.number();
        record.liveSinceMs = in.number();
        record.kind = in.position(SYMBOLS);
        record.status = in.position(SYMBOLS);
        record.committedEpoch = in.numberOrNull();
        record.committedBy = in.positionOrNull(SYMBOLS);
        record.committedOutcome = in.positionOrNull(SYMBOLS);
        record.commitSeq = in.numberOrNull();
        record.contentDigest = in.bytesOrNull();
        record.callDigest = in.bytesOrNull();
        record.tool = in.bytes();
        record.arguments = in.bytesOrNull();
        record.idempotencyKey = in.bytes();
        record.policy = in.position(SYMBOLS);
        record.orphans = in.position(SYMBOLS);
        record.timeoutMs = in.number();
        record.maxEpochs = in.number();
        record.runner = in.bytes();
        record.suspected = in.flag();
        record.evidence = in.bytesOrNull();
        record.unsettled = in.flag();
        record.orphanEpoch = in.numberOrNull();
        for (long count = in.number(); count != 0; count = in.number()) {
            record.rememberedOrphans = new ArrayList<>(record.rememberedOrphans);
            for (long each = 0; each < count; each++) {
                record.rememberedOrphans.add(new Orphan(in.bytes(), in.position(SYMBOLS)));
            }
        }
        record.keyNumber = (int) in.number();
        record.keyFirstEpoch = in.numberOrNull();
        record.firstOkExecution = in.bytesOrNull();
        record.settledEpoch = in.numberOrNull();
        record.callsSent = (int) in.number();
        record.compensationsSent = (int) in.number();
        record.closedAtMs = in.numberOrNull();
        in.endWith(NOTHING);
        return record;
    }

    static byte[] digest(byte[] id) {
        return sha256().digest(id);
    }

    static byte[] bodyDigest(byte[] body) {
        MessageDigest hasher = sha256();
        hasher.update((byte) (body == null ? 0 : 1));
        return body == null ? hasher.digest() : hasher.digest(body);
    }

    static byte[] callDigest(Event event) {
        MessageDigest hasher = sha256();
        for (byte[] part : new byte[][] {event.tool, event.idempotencyKey}) {
            hasher.update(ByteBuffer.allocate(8).putLong(0, part.length).array());
            hasher.update(part);
        }
        return hasher.digest(bodyDigest(event.body));
    }

    private static MessageDigest sha256() {
        try {
            return MessageDigest.getInstance("SHA-256");
        } catch (NoSuchAlgorithmException error) {
            throw new IllegalStateException(error);
        }
    }
}
