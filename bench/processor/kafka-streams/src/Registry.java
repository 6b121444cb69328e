import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.IOException;
import java.io.InputStream;
import java.io.UncheckedIOException;
import java.net.URI;
import java.nio.ByteBuffer;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import org.apache.avro.Schema;

/** Confluent's framing: 00 and the id of a schema. The registry is asked once for each id. */
final class Registry {
    static final int HEADER_BYTES = 5;
    private static final String URL = System.getenv("EPOCHFENCE_SCHEMA_REGISTRY_URL");
    private static final Map<Integer, byte[]> HEADERS = new ConcurrentHashMap<>();

    private Registry() {}

    static boolean isFramed(byte[] value) {
        return URL != null && value != null && value.length >= HEADER_BYTES && value[0] == 0;
    }

    /** The single-object header of the schema that the value names. */
    static byte[] headerFor(byte[] value) {
        return HEADERS.computeIfAbsent(ByteBuffer.wrap(value).getInt(1), Registry::fetchHeader);
    }

    private static byte[] fetchHeader(int id) {
        try (InputStream answer = URI.create(URL + "/schemas/ids/" + id).toURL().openStream()) {
            return Words.header(new Schema.Parser().parse(new ObjectMapper().readTree(answer).get("schema").asText()));
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
    }
}
