import java.io.IOException;
import java.io.UncheckedIOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.NoSuchAlgorithmException;
import java.util.List;
import java.util.stream.Stream;
import org.apache.avro.Schema;
import org.apache.avro.SchemaNormalization;

/**
 * All that the peer takes from the project: the version of the rules, and the headers, enums and new fields of
 * schemas/*.avsc. An enum's value is its position there, as on the wire.
 */
final class Words {
    private static final Path FOLDER = Path.of(System.getProperty("schemas"));
    private static final Path EARLIER = FOLDER.resolveSibling("processor/epochfence/stored/schemas");

    static final int RULES_VERSION = Integer.parseInt(System.getProperty("rules"));
    static final int HEADER_BYTES = 10;

    /** One version of a schema: the header of its values, and the bytes of the fields that the peer does not know. */
    record Form(byte[] header, byte[] growth) {}

    private static final Schema DECISION = file("decision");
    private static final Schema RECORD = file("call_record");

    private static final Schema DISPATCH = value(DECISION.getField("dispatch").schema());
    private static final String ANSWER_FIELDS =
            "event_id call_id epoch incarnation execution_id outcome payload source occurred_at_ms";

    static final List<Form> TOOL_CALL_FORMS = forms("tool_call", "event_id call_id tool arguments idempotency_key "
            + "timeout_ms policy orphans max_epochs runner source occurred_at_ms");
    static final List<Form> TIMEOUT_FORMS =
            forms("timeout", "event_id call_id epoch incarnation cause source occurred_at_ms");
    static final List<Form> RESULT_FORMS = forms("result", ANSWER_FIELDS);
    static final List<Form> COMPENSATION_FORMS = forms("compensation", ANSWER_FIELDS);

    static final byte[] DECISION_HEADER = header(DECISION);
    static final byte[] DECISION_GROWTH = Growth.between(DECISION, "seq call_id call_seq verdict reason event epoch "
            + "outcome cause execution_id input incarnation live_epoch status committed_epoch committed_by "
            + "committed_outcome commit_seq unsettled orphaned_effect payload dispatch rules_version tool"
            + " kept reported",
            "decided_at_ms checkpoint");
    static final byte[] DISPATCH_GROWTH = Growth.between(DISPATCH, "action tool arguments epoch incarnation runner "
            + "idempotency_key call_idempotency_key evidence timeout_ms attempt", "");
    static final byte[] RECORD_HEADER = header(RECORD);

    static final int OPEN = verdict("OPEN"), FENCE = verdict("FENCE"), COMMIT = verdict("COMMIT");
    static final int REJECT = verdict("REJECT"), SETTLE = verdict("SETTLE"), ESCALATE = verdict("ESCALATE");

    static final int NONE = reason("NONE"), STALE_EPOCH = reason("STALE_EPOCH"), FUTURE_EPOCH = reason("FUTURE_EPOCH");
    static final int MALFORMED = reason("MALFORMED"), UNKNOWN_CALL = reason("UNKNOWN_CALL");
    static final int DUPLICATE = reason("DUPLICATE"), CONFLICT = reason("CONFLICT");
    static final int ALREADY_COMMITTED = reason("ALREADY_COMMITTED"), WRONG_SPEAKER = reason("WRONG_SPEAKER");
    static final int FENCED_BEFORE_OPEN = reason("FENCED_BEFORE_OPEN"), CLOSED = reason("CLOSED");
    static final int WRONG_INCARNATION = reason("WRONG_INCARNATION");
    static final int DOUBLE_COMPENSATION = reason("DOUBLE_COMPENSATION"), OUTCOME_UNKNOWN = reason("OUTCOME_UNKNOWN");
    static final int COMPENSATION_FAILED = reason("COMPENSATION_FAILED");
    static final int EPOCHS_EXHAUSTED = reason("EPOCHS_EXHAUSTED"), EXPIRED = reason("EXPIRED");
    static final int MISROUTED = reason("MISROUTED"), UNDECODABLE = reason("UNDECODABLE");
    static final int OVERSIZED = reason("OVERSIZED");

    static final int TOOL_CALL = of(DECISION, "event", "TOOL_CALL"), TIMEOUT = of(DECISION, "event", "TIMEOUT");
    static final int RESULT = of(DECISION, "event", "RESULT"), COMPENSATION = of(DECISION, "event", "COMPENSATION");
    static final int NO_EVENT = of(DECISION, "event", "NONE");

    static final int KIND_CALL = of(RECORD, "kind", "CALL"), KIND_COMPENSATION = of(RECORD, "kind", "COMPENSATION");

    static final int INFLIGHT = status("INFLIGHT"), COMPENSATING = status("COMPENSATING");
    static final int COMMITTED = status("COMMITTED"), CANCELLED = status("CANCELLED");
    static final int ESCALATED = status("ESCALATED");

    static final int BY_RESULT = of(RECORD, "committed_by", "RESULT");
    static final int BY_COMPENSATION = of(RECORD, "committed_by", "COMPENSATION");

    static final int SUCCESS = outcome("SUCCESS"), FAILURE = outcome("FAILURE"), UNKNOWN = outcome("UNKNOWN");
    static final int OK = outcome("OK"), FAILED = outcome("FAILED"), OUTCOMES = outcome("UNRECOGNIZED");

    static final int DEADLINE = of(DECISION, "cause", "DEADLINE"), WATCHDOG = of(DECISION, "cause", "WATCHDOG");
    static final int OPERATOR = of(DECISION, "cause", "OPERATOR"), CAUSES = of(DECISION, "cause", "UNRECOGNIZED");

    static final int REPLAY = of(RECORD, "policy", "REPLAY"), POLICIES = of(RECORD, "policy", "UNRECOGNIZED");
    static final int COMPENSATE_ORPHANS = of(RECORD, "orphans", "COMPENSATE");
    static final int REPORT_ORPHANS = of(RECORD, "orphans", "REPORT"), ORPHANS = of(RECORD, "orphans", "UNRECOGNIZED");

    static final int[] RESULT_OUTCOMES = {SUCCESS, FAILURE, UNKNOWN};
    static final int[] COMPENSATION_OUTCOMES = {OK, FAILED, UNKNOWN};

    static final int ACTION_CALL = of(DISPATCH, "action", "CALL");
    static final int ACTION_COMPENSATE = of(DISPATCH, "action", "COMPENSATE");

    static {
        expect("result", "SUCCESS", "FAILURE", "UNKNOWN");
        expect("compensation", "OK", "FAILED", "UNKNOWN");
    }

    private Words() {}

    private static Schema file(String name) {
        return parsed(FOLDER.resolve(name + ".avsc"));
    }

    private static Schema parsed(Path file) {
        try {
            return new Schema.Parser().parse(file.toFile());
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
    }

    /** The schema of an event and its earlier versions: a sender may write any of them. */
    private static List<Form> forms(String name, String knownFields) {
        try (Stream<Path> files = Stream.concat(Files.walk(FOLDER), Files.walk(EARLIER))) {
            return files.filter(file -> file.endsWith(name + ".avsc")).map(Words::parsed)
                    .map(schema -> new Form(header(schema), Growth.between(schema, knownFields, ""))).toList();
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
    }

    /** C3 01 and the CRC-64-AVRO of the Parsing Canonical Form, least byte first. */
    static byte[] header(Schema schema) {
        try {
            byte[] fingerprint = SchemaNormalization.parsingFingerprint("CRC-64-AVRO", schema);
            byte[] header = new byte[HEADER_BYTES];
            header[0] = (byte) 0xC3;
            header[1] = 0x01;
            System.arraycopy(fingerprint, 0, header, 2, fingerprint.length);
            return header;
        } catch (NoSuchAlgorithmException error) {
            throw new IllegalStateException(error);
        }
    }

    private static Schema value(Schema schema) {
        return schema.isUnion() ? schema.getTypes().get(1) : schema;
    }

    private static int of(Schema record, String field, String symbol) {
        return value(record.getField(field).schema()).getEnumOrdinal(symbol);
    }

    private static void expect(String file, String... symbols) {
        Schema outcome = file(file).getField("outcome").schema();
        for (int position = 0; position < symbols.length; position++) {
            if (outcome.getEnumOrdinal(symbols[position]) != position) {
                throw new IllegalStateException("the outcomes of " + file + " are others");
            }
        }
    }

    private static int verdict(String symbol) {
        return of(DECISION, "verdict", symbol);
    }

    private static int reason(String symbol) {
        return of(DECISION, "reason", symbol);
    }

    private static int status(String symbol) {
        return of(RECORD, "status", symbol);
    }

    private static int outcome(String symbol) {
        return of(RECORD, "committed_outcome", symbol);
    }
}
