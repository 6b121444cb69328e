import java.util.Arrays;
import java.util.List;

/** One of the four events; a field that its kind does not have is as if it were null. */
final class Event {
    int kind;
    byte[] eventId;
    byte[] callId;
    byte[] tool;
    /** The arguments of a ToolCall, the payload of a Result or Compensation. */
    byte[] body;
    byte[] idempotencyKey;
    long timeoutMs;
    int policy;
    int orphans;
    long maxEpochs;
    byte[] runner;
    long epoch = Wire.NULL;
    long incarnation = Wire.NULL;
    int cause = -1;
    byte[] executionId;
    int outcome = -1;
    long occurredAtMs;

    /** The event of a topic's value; null where the bytes do not decode. `kind` is what the topic holds. */
    static Event decode(int kind, byte[] value) {
        boolean registered = Registry.isFramed(value);
        Words.Form form = formOf(kind, registered ? Registry.headerFor(value) : value);
        if (form == null) {
            return null;
        }
        try {
            Wire.Reader in = new Wire.Reader(value, registered ? Registry.HEADER_BYTES : Words.HEADER_BYTES);
            Event event = new Event();
            event.kind = kind;
            event.eventId = in.bytes();
            event.callId = in.bytes();
            if (kind == Words.TOOL_CALL) {
                event.readCall(in);
            } else if (kind == Words.TIMEOUT) {
                event.epoch = in.numberOrNull();
                event.incarnation = in.numberOrNull();
                event.cause = in.position(Words.CAUSES);
            } else {
                event.readAnswer(in);
            }
            in.bytes(); // the source names, and proves nothing
            event.occurredAtMs = in.number();
            in.endWith(form.growth());
            return event;
        } catch (IndexOutOfBoundsException | IllegalArgumentException error) {
            return null;
        }
    }

    private static Words.Form formOf(int kind, byte[] value) {
        List<Words.Form> forms = kind == Words.TOOL_CALL ? Words.TOOL_CALL_FORMS
                : kind == Words.TIMEOUT ? Words.TIMEOUT_FORMS
                : kind == Words.RESULT ? Words.RESULT_FORMS : Words.COMPENSATION_FORMS;
        int end = Words.HEADER_BYTES;
        for (Words.Form form : forms) {
            if (value != null && value.length >= end && Arrays.equals(value, 0, end, form.header(), 0, end)) {
                return form;
            }
        }
        return null;
    }

    private void readCall(Wire.Reader in) {
        tool = in.bytes();
        body = in.bytesOrNull();
        idempotencyKey = in.bytes();
        timeoutMs = in.number();
        policy = in.position(Words.POLICIES);
        orphans = in.position(Words.ORPHANS);
        maxEpochs = in.number();
        runner = in.bytes();
    }

    private void readAnswer(Wire.Reader in) {
        epoch = in.numberOrNull();
        incarnation = in.number();
        executionId = in.bytes();
        outcome = (kind == Words.RESULT ? Words.RESULT_OUTCOMES : Words.COMPENSATION_OUTCOMES)[in.position(3)];
        body = in.bytesOrNull();
    }

    boolean tellsOfEffect() {
        return kind == Words.RESULT && (outcome == Words.SUCCESS || outcome == Words.UNKNOWN);
    }
}
