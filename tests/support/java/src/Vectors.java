import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.IOException;
import java.nio.ByteBuffer;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.MessageDigest;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.HexFormat;
import java.util.IdentityHashMap;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.stream.Stream;
import org.apache.avro.generic.GenericRecord;
import org.apache.kafka.common.utils.Utils;

/** Holds this language to the vectors: java Vectors SCHEMAS VECTORS. Prints what it compared; 1 when something differs. */
public final class Vectors {
    private static final HexFormat HEX = HexFormat.of();
    private static final ObjectMapper JSON = new ObjectMapper();

    private final Schemas schemas;
    private final Path folder;
    private final Map<String, Integer> compared = new LinkedHashMap<>();
    private int differences;

    private Vectors(Path schemas, Path folder) throws IOException {
        this.schemas = new Schemas(schemas);
        this.folder = folder;
    }

    public static void main(String[] arguments) throws Exception {
        Vectors vectors = new Vectors(Path.of(arguments[0]), Path.of(arguments[1]));
        vectors.headers();
        vectors.keys();
        vectors.values();
        vectors.seals();
        try (Stream<Path> logs = Files.list(vectors.folder.resolve("logs"))) {
            for (Path log : logs.sorted().toList()) {
                vectors.log(JSON.readTree(log.toFile()));
            }
        }
        System.out.println(JSON.writeValueAsString(vectors.compared));
        System.exit(vectors.differences == 0 ? 0 : 1);
    }

    private void compare(String what, String where, String told, byte[] made) {
        compared.merge(what, 1, Integer::sum);
        if (!told.equals(HEX.formatHex(made))) {
            differences++;
            System.err.println(what + " of " + where + ": told " + told + ", made " + HEX.formatHex(made));
        }
    }

    private void headers() throws IOException {
        JsonNode told = JSON.readTree(folder.resolve("schemas.json").toFile());
        for (String name : Schemas.NAMES) {
            compare("header", name, told.get(name).textValue(), schemas.header(schemas.get(name)));
        }
    }

    private List<String> lines(String name) throws IOException {
        return Files.readAllLines(folder.resolve(name), StandardCharsets.UTF_8);
    }

    private void keys() throws IOException {
        for (String line : lines("keys.jsonl")) {
            partitions(JSON.readTree(line));
        }
    }

    private void partitions(JsonNode told) {
        byte[] key = HEX.parseHex(told.get("key").textValue());
        told.get("partitions").properties().forEach(entry -> {
            int partition = Utils.toPositive(Utils.murmur2(key)) % Integer.parseInt(entry.getKey());
            compared.merge("partition", 1, Integer::sum);
            if (partition != entry.getValue().intValue()) {
                differences++;
                System.err.println("partition of " + told.get("key") + " among " + entry.getKey() + ": " + partition);
            }
        });
    }

    private void values() throws IOException {
        for (String line : lines("values.jsonl")) {
            JsonNode told = JSON.readTree(line);
            both(told.get("schema").textValue(), told.get("what").textValue(), told.get("value"), told.get("bytes"));
        }
    }

    /** The bytes read and written again, and the value as JSON written, are both the bytes that are told. */
    private GenericRecord both(String schema, String where, JsonNode value, JsonNode bytes) throws IOException {
        GenericRecord read = schemas.decode(HEX.parseHex(bytes.textValue()), schema);
        compare("read and written again", where, bytes.textValue(), schemas.encode(read));
        GenericRecord made = schemas.fromJson(value, read.getSchema());
        compare("written from JSON", where, bytes.textValue(), schemas.encode(made));
        return read;
    }

    private void seals() throws IOException {
        for (String line : lines("seal.jsonl")) {
            JsonNode told = JSON.readTree(line);
            Seal seal = new Seal();
            List<Long> counts = new ArrayList<>();
            Map<GenericRecord, Long> places = new IdentityHashMap<>();
            boolean lost = false;
            for (JsonNode value : told.get("decisions")) {
                GenericRecord decision = schemas.decode(HEX.parseHex(value.textValue()), "decision");
                places.put(decision, (long) places.size());
                try {
                    seal.take(decision).forEach(sealed -> counts.add(places.get(sealed)));
                } catch (IllegalStateException missing) {
                    lost = true;
                    break;
                }
            }
            String made = counts + " " + (lost || seal.isCut());
            String wanted = JSON.convertValue(told.get("counts"), List.class) + " " + told.get("lost");
            compared.merge("seal", 1, Integer::sum);
            if (!made.equals(wanted)) {
                differences++;
                System.err.println("seal of " + told.get("name") + ": told " + wanted + ", made " + made);
            }
        }
    }

    private void log(JsonNode log) throws Exception {
        String name = log.get("name").textValue();
        byte[] decisions = new byte[32];
        byte[] inputs = new byte[32];
        for (JsonNode transaction : log.get("transactions")) {
            MessageDigest decisionsHash = MessageDigest.getInstance("SHA-256");
            MessageDigest inputsHash = MessageDigest.getInstance("SHA-256");
            decisionsHash.update(decisions);
            inputsHash.update(inputs);
            for (JsonNode record : transaction.get("records")) {
                GenericRecord decision = both("decision", name, record.get("decision"), record.get("decision_value"));
                decisionsHash.update(body(decision));
                compare("chain's bytes", name, record.get("decision_body").textValue(), body(decision));
                input(name, record.get("input"), inputsHash);
            }
            decisions = decisionsHash.digest();
            inputs = inputsHash.digest();
            compare("chain", name, transaction.at("/chain/decisions").textValue(), decisions);
            compare("chain", name, transaction.at("/chain/inputs").textValue(), inputs);
            both("checkpoint", name, transaction.get("checkpoint"), transaction.get("checkpoint_value"));
            for (JsonNode entry : transaction.get("table")) {
                if (!entry.get("value").isNull()) {
                    both("call_record", name, entry.get("record"), entry.get("value"));
                }
            }
        }
    }

    private void input(String name, JsonNode input, MessageDigest hash) throws IOException {
        if (input.isNull()) {
            return;
        }
        hash.update(input.get("topic").textValue().getBytes(StandardCharsets.UTF_8));
        hash.update(ByteBuffer.allocate(8).putLong(input.get("offset").longValue()).array());
        for (String part : List.of("key", "value")) {
            if (!input.get(part).isNull()) {
                hash.update(HEX.parseHex(input.get(part).textValue()));
            }
        }
        if (!input.get("key").isNull()) {
            partitions(input);
        }
        JsonNode event = input.get("event");
        if (!event.isNull()) {
            both(event.get("type").textValue(), name, event, input.get("value"));
        }
    }

    /** A decision as the chain takes it: no header, decided_at_ms as 0 and checkpoint as null. */
    private byte[] body(GenericRecord decision) throws IOException {
        GenericRecord plain = org.apache.avro.generic.GenericData.get().deepCopy(decision.getSchema(), decision);
        plain.put("decided_at_ms", 0L);
        plain.put("checkpoint", null);
        byte[] value = schemas.encode(plain);
        return Arrays.copyOfRange(value, Schemas.HEADER_BYTES, value.length);
    }
}
