import com.fasterxml.jackson.databind.ObjectMapper;
import java.nio.ByteBuffer;
import java.nio.charset.StandardCharsets;
import java.nio.file.Path;
import java.time.Duration;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.Map;
import java.util.Properties;
import org.apache.avro.Schema;
import org.apache.avro.generic.GenericData;
import org.apache.avro.generic.GenericRecord;
import org.apache.avro.generic.GenericRecordBuilder;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.clients.producer.RecordMetadata;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;
import org.apache.kafka.common.serialization.ByteArraySerializer;

/**
 * Two calls from beginning to end: java Client SCHEMAS BOOTSTRAP PREFIX. One is answered, the other times out and is
 * compensated. Nothing is sent but on a decision that counts. Prints each decision as a line of JSON.
 */
public final class Client implements AutoCloseable {
    private static final Duration PATIENCE = Duration.ofSeconds(60);

    private final Schemas schemas;
    private final String prefix;
    private final KafkaProducer<byte[], byte[]> producer;
    private final KafkaConsumer<byte[], byte[]> consumer;
    private final Map<Integer, Seal> seals = new HashMap<>();

    private Client(Path schemas, String bootstrap, String prefix) throws Exception {
        this.schemas = new Schemas(schemas);
        this.prefix = prefix;
        Properties sending = new Properties();
        sending.put("bootstrap.servers", bootstrap);
        sending.put("acks", "all"); // an event is said when every replica has it
        producer = new KafkaProducer<>(sending, new ByteArraySerializer(), new ByteArraySerializer());
        Properties reading = new Properties();
        reading.put("bootstrap.servers", bootstrap);
        reading.put("isolation.level", "read_committed"); // nobody acts on what may still be aborted
        consumer = new KafkaConsumer<>(reading, new ByteArrayDeserializer(), new ByteArrayDeserializer());
        consumer.assign(consumer.partitionsFor(prefix + "decisions").stream()
                .map(part -> new org.apache.kafka.common.TopicPartition(part.topic(), part.partition()))
                .toList());
        consumer.seekToBeginning(consumer.assignment());
    }

    public static void main(String[] arguments) throws Exception {
        try (Client client = new Client(Path.of(arguments[0]), arguments[1], arguments[2])) {
            GenericRecord opened = client.call("von-java-№1");
            client.answer("results", "result", opened, "SUCCESS", "gehalten");
            GenericRecord slow = client.call("von-java-№2");
            GenericRecord timeout = client.event("timeout", "von-java-№2");
            timeout.put("epoch", 1L);
            GenericRecord fenced = client.say("timeouts", "timeout", timeout);
            client.answer("compensations", "compensation", fenced, "OK", null);
            GenericRecord late = client.answer("results", "result", slow, "SUCCESS", "zu spät");
            client.answer("compensations", "compensation", late, "OK", null);
        }
    }

    private GenericRecord call(String callId) throws Exception {
        GenericRecord call = event("tool_call", callId);
        call.put("tool", "réserver");
        call.put("arguments", ByteBuffer.wrap("Platz 12".getBytes(StandardCharsets.UTF_8)));
        call.put("timeout_ms", 60_000L);
        return say("tool-calls", "tool_call", call);
    }

    /** What became of the dispatch in a decision, under its fence token. */
    private GenericRecord answer(String topic, String schema, GenericRecord decision, String outcome, String payload)
            throws Exception {
        GenericRecord dispatch = (GenericRecord) decision.get("dispatch");
        GenericRecord answer = event(schema, decision.get("call_id").toString());
        answer.put("incarnation", dispatch.get("incarnation"));
        answer.put("epoch", dispatch.get("epoch"));
        answer.put("execution_id", "java-1");
        Schema outcomes = schemas.get(schema).getField("outcome").schema();
        answer.put("outcome", new GenericData.EnumSymbol(outcomes, outcome));
        if (payload != null) {
            answer.put("payload", ByteBuffer.wrap(payload.getBytes(StandardCharsets.UTF_8)));
        }
        return say(topic, schema, answer);
    }

    /** An event with everything that its schema gives a default, the ids and the times. */
    private GenericRecord event(String schema, String callId) {
        GenericRecord made = new GenericData.Record(schemas.get(schema));
        for (Schema.Field field : schemas.get(schema).getFields()) {
            if (field.hasDefaultValue()) {
                made.put(field.pos(), GenericData.get().getDefaultValue(field));
            }
        }
        made.put("event_id", schema + " of " + callId);
        made.put("call_id", callId);
        made.put("source", "java");
        made.put("occurred_at_ms", System.currentTimeMillis());
        return made;
    }

    /** Sends an event, keyed by its call_id, and waits for the decision about it that counts. */
    private GenericRecord say(String topic, String schema, GenericRecord event) throws Exception {
        byte[] key = event.get("call_id").toString().getBytes(StandardCharsets.UTF_8);
        RecordMetadata sent = producer.send(new ProducerRecord<>(prefix + topic, key, schemas.encode(event)))
                .get();
        GenericRecord answered = null;
        long deadline = System.nanoTime() + PATIENCE.toNanos();
        while (System.nanoTime() < deadline) {
            for (ConsumerRecord<byte[], byte[]> record : consumer.poll(Duration.ofMillis(500))) {
                Seal seal = seals.computeIfAbsent(record.partition(), partition -> new Seal());
                for (GenericRecord decision : seal.take(schemas.decode(record.value(), "decision"))) {
                    GenericRecord input = (GenericRecord) decision.get("input");
                    if (input.get("topic").toString().equals(prefix + topic)
                            && input.get("partition").equals(sent.partition())
                            && input.get("offset").equals(sent.offset())) {
                        System.out.println(line(decision));
                        answered = decision;
                    }
                }
            }
            if (answered != null) {
                return answered;
            }
        }
        throw new IllegalStateException("no decision about " + schema + " within " + PATIENCE);
    }

    private static String line(GenericRecord decision) throws Exception {
        Map<String, Object> told = new LinkedHashMap<>();
        for (String name : new String[] {"call_id", "verdict", "reason", "status"}) {
            told.put(name, String.valueOf(decision.get(name)));
        }
        told.put("live_epoch", decision.get("live_epoch"));
        told.put("committed_epoch", decision.get("committed_epoch"));
        return new ObjectMapper().writeValueAsString(told);
    }

    @Override
    public void close() {
        producer.close();
        consumer.close();
    }
}
