import java.nio.ByteBuffer;
import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import org.apache.avro.generic.GenericRecord;

/**
 * Finds the decisions of a partition that count: "Which decisions count" in docs/protocol.md. It takes all
 * decisions in the order of their offsets.
 */
final class Seal {
    /** The seq and the chain value of the newest checkpoint that sealed anything. */
    private long headSeq;

    private ByteBuffer headChain;
    private final List<GenericRecord> run = new ArrayList<>();
    private boolean runIsWhole;
    private long lastSeq;
    private final Set<ByteBuffer> voidChains = new HashSet<>();
    private boolean cut;

    /** For a reader that begins with the first decision. */
    Seal() {
        headChain = ByteBuffer.wrap(new byte[32]);
    }

    /** Whether runs were void for want of their beginning, and none has counted since. */
    boolean isCut() {
        return cut;
    }

    /**
     * The decisions that count from now on: those that the next one's checkpoint seals. Throws IllegalStateException where
     * decisions are missing that somebody may have acted on.
     */
    List<GenericRecord> take(GenericRecord decision) {
        long seq = (Long) decision.get("seq");
        if (!run.isEmpty() && seq <= lastSeq) {
            run.clear();
        }
        runIsWhole = run.isEmpty() ? seq == headSeq + 1 : runIsWhole && seq == lastSeq + 1;
        run.add(decision);
        lastSeq = seq;
        GenericRecord checkpoint = (GenericRecord) decision.get("checkpoint");
        if (checkpoint == null) {
            return List.of();
        }
        List<GenericRecord> ended = List.copyOf(run);
        run.clear();
        ByteBuffer chain = (ByteBuffer) ((GenericRecord) checkpoint.get("chain")).get("decisions");
        // The first version of the schema has no such field.
        ByteBuffer continues = checkpoint.hasField("continues") ? (ByteBuffer) checkpoint.get("continues") : null;
        if ((Long) ended.get(0).get("seq") > headSeq) {
            boolean isNext = headChain.equals(continues);
            if (runIsWhole && (isNext || continues == null)) {
                headSeq = seq;
                headChain = chain;
                cut = false;
                return ended;
            }
            if (!runIsWhole && !isNext && !voidChains.contains(continues)) {
                throw new IllegalStateException("decisions are missing after seq " + headSeq);
            }
            cut |= !runIsWhole;
        }
        voidChains.add(chain);
        return List.of();
    }
}
