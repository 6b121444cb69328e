import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.Arrays;
import java.util.HashMap;
import java.util.Map;
import java.util.Properties;
import java.util.Set;
import java.util.concurrent.ConcurrentSkipListSet;
import java.util.concurrent.CountDownLatch;
import java.util.stream.Collectors;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;
import org.apache.kafka.common.serialization.ByteArraySerializer;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.common.utils.Bytes;
import org.apache.kafka.streams.CloseOptions;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.StreamsConfig;
import org.apache.kafka.streams.Topology;
import org.apache.kafka.streams.processor.api.Processor;
import org.apache.kafka.streams.processor.api.ProcessorContext;
import org.apache.kafka.streams.processor.api.Record;
import org.apache.kafka.streams.processor.api.RecordMetadata;
import org.apache.kafka.streams.state.KeyValueStore;
import org.apache.kafka.streams.state.StoreBuilder;
import org.apache.kafka.streams.state.Stores;

/**
 * The peer in Kafka Streams: the same inputs, the same fold, the same decisions, exactly once. Its table is a store in
 * memory with its changelog.
 *
 * <p>java -Dschemas=DIR -Drules=VERSION Peer PREFIX PARTITIONS [SETTING_OF_KAFKA_STREAMS=VALUE ...]
 */
public final class Peer {
    private static final String STORE = "epoch-table";
    private static final String[] INPUTS = {"tool-calls", "timeouts", "results", "compensations"};
    private static final int[] KINDS = {Words.TOOL_CALL, Words.TIMEOUT, Words.RESULT, Words.COMPENSATION};
    /** The partitions of the active tasks. */
    private static final Set<Integer> OWNED = new ConcurrentSkipListSet<>();

    private Peer() {}

    record Input(int kind, byte[] topic) {}

    private static final class Decider implements Processor<byte[], byte[], byte[], byte[]> {
        private final Map<String, Input> inputs;
        private final Fold fold;
        private final Wire.Writer out = new Wire.Writer();
        private ProcessorContext<byte[], byte[]> context;
        private KeyValueStore<Bytes, byte[]> table;

        Decider(Map<String, Input> inputs, int partitions) {
            this.inputs = inputs;
            fold = new Fold(partitions);
        }

        @Override
        public void init(ProcessorContext<byte[], byte[]> context) {
            this.context = context;
            table = context.getStateStore(STORE);
            OWNED.add(context.taskId().partition());
        }

        @Override
        public void close() {
            OWNED.remove(context.taskId().partition());
        }

        @Override
        public void process(Record<byte[], byte[]> record) {
            RecordMetadata from = context.recordMetadata().orElseThrow();
            Input input = inputs.get(from.topic());
            byte[] key = record.key();
            Event event = Event.decode(input.kind(), record.value());
            fold.at(input.topic(), from.partition(), from.offset(), record.timestamp());
            int why = fold.refusal(event, key);
            byte[] decision;
            if (why != Words.NONE) {
                decision = fold.refused(event, key, why);
            } else {
                Bytes call = Bytes.wrap(key);
                byte[] stored = table.get(call);
                decision = fold.decide(stored == null ? null : CallRecord.decode(stored), event);
                if (fold.after != null) {
                    table.put(call, fold.after.encode(out));
                }
            }
            context.forward(record.withValue(decision));
        }
    }

    public static void main(String[] arguments) throws InterruptedException {
        Properties properties = properties(Arrays.copyOfRange(arguments, 2, arguments.length));
        boolean cached = !"0".equals(properties.get(StreamsConfig.STATESTORE_CACHE_MAX_BYTES_CONFIG));
        Topology topology = topology(arguments[0], Integer.parseInt(arguments[1]), cached);
        KafkaStreams streams = new KafkaStreams(topology, properties);
        CountDownLatch over = new CountDownLatch(1);
        streams.setStateListener((now, before) -> {
            if (now == KafkaStreams.State.RUNNING) {
                System.out.println(
                        "ready partitions=" + OWNED.stream().map(String::valueOf).collect(Collectors.joining(",")));
            } else if (now == KafkaStreams.State.ERROR) {
                over.countDown();
            }
        });
        CloseOptions leave = CloseOptions.groupMembershipOperation(CloseOptions.GroupMembershipOperation.LEAVE_GROUP);
        Runtime.getRuntime()
                .addShutdownHook(new Thread(() -> streams.close(leave.withTimeout(Duration.ofSeconds(20)))));
        streams.start();
        over.await();
        System.exit(1);
    }

    private static Topology topology(String prefix, int partitions, boolean cached) {
        Map<String, Input> inputs = new HashMap<>();
        for (int number = 0; number < INPUTS.length; number++) {
            String topic = prefix + INPUTS[number];
            inputs.put(topic, new Input(KINDS[number], topic.getBytes(StandardCharsets.UTF_8)));
        }
        String[] topics = inputs.keySet().toArray(String[]::new);
        Topology topology = new Topology();
        topology.addSource("inputs", new ByteArrayDeserializer(), new ByteArrayDeserializer(), topics);
        topology.addProcessor("fold", () -> new Decider(inputs, partitions), "inputs");
        StoreBuilder<KeyValueStore<Bytes, byte[]>> store =
                Stores.keyValueStoreBuilder(Stores.inMemoryKeyValueStore(STORE), Serdes.Bytes(), Serdes.ByteArray());
        topology.addStateStore(cached ? store.withCachingEnabled() : store, "fold");
        ByteArraySerializer asItIs = new ByteArraySerializer();
        topology.addSink("decisions", prefix + "decisions", asItIs, asItIs, "fold");
        return topology;
    }

    private static Properties properties(String[] settings) {
        Properties properties = new Properties();
        properties.put(StreamsConfig.PROCESSING_GUARANTEE_CONFIG, StreamsConfig.EXACTLY_ONCE_V2);
        // The merge: a task waits for the records that the broker has already, as the processor does.
        properties.put(StreamsConfig.MAX_TASK_IDLE_MS_CONFIG, "0");
        properties.put(StreamsConfig.REPLICATION_FACTOR_CONFIG, "1");
        // A call's changes within a transaction go to the changelog once, as in the processor's table.
        properties.put(StreamsConfig.STATESTORE_CACHE_MAX_BYTES_CONFIG, "268435456");
        properties.put("auto.offset.reset", "earliest");
        properties.put("consumer.max.poll.records", "4000");
        properties.put("consumer.fetch.max.wait.ms", "50");
        properties.put("producer.transaction.timeout.ms", "60000"); // as the others: see bench/harness/processes.py
        properties.put("producer.linger.ms", "5");
        properties.put("producer.batch.size", "1000000");
        properties.put("producer.compression.type", "lz4");
        properties.put("producer.max.request.size", "8388608");
        for (String setting : settings) {
            String[] parts = setting.split("=", 2);
            properties.put(parts[0], parts[1]);
        }
        return properties;
    }
}
