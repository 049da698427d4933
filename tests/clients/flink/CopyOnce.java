import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.concurrent.atomic.AtomicLong;
import java.util.stream.IntStream;
import org.apache.flink.api.common.eventtime.WatermarkStrategy;
import org.apache.flink.api.common.functions.MapFunction;
import org.apache.flink.api.common.serialization.SimpleStringSchema;
import org.apache.flink.api.common.state.CheckpointListener;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.connector.base.DeliveryGuarantee;
import org.apache.flink.connector.kafka.sink.KafkaRecordSerializationSchema;
import org.apache.flink.connector.kafka.sink.KafkaSink;
import org.apache.flink.connector.kafka.source.KafkaSource;
import org.apache.flink.connector.kafka.source.enumerator.initializer.OffsetsInitializer;
import org.apache.flink.runtime.state.FunctionInitializationContext;
import org.apache.flink.runtime.state.FunctionSnapshotContext;
import org.apache.flink.streaming.api.checkpoint.CheckpointedFunction;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** Copies a topic with Flink's exactly-once sink, fails once after a checkpoint, and checks the committed output. */
public class CopyOnce {
    static final int RECORDS = 50_000, PARTITIONS = 3;
    /** The checkpoint that the job was restored from. The whole job runs in this process. */
    static final AtomicLong RESTORED = new AtomicLong(-1);

    public static void main(String[] arguments) throws Exception {
        String brokers = arguments[0], input = "flink-" + System.nanoTime(), output = input + "-copied";
        Map<String, Object> client = Map.of("bootstrap.servers", brokers);
        try (var admin = Admin.create(client);
                var producer = new KafkaProducer<>(client, new StringSerializer(), new StringSerializer())) {
            for (String topic : List.of(input, output)) {
                admin.createTopics(List.of(new NewTopic(topic, PARTITIONS, (short) -1))).all().get();
            }
            for (int number = 0; number < RECORDS; number++) {
                producer.send(new ProducerRecord<>(input, number % PARTITIONS, null, "" + number));
            }
        }
        copy(brokers, input, output);
        List<String> committed = read(brokers, output, "read_committed");
        int aborted = read(brokers, output, "read_uncommitted").size() - committed.size();
        System.out.printf("restored from checkpoint %d; %d records in, %d committed, %d aborted%n",
                RESTORED.get(), RECORDS, committed.size(), aborted);
        if (!committed.equals(IntStream.range(0, RECORDS).mapToObj(number -> "copied " + number).sorted().toList())) {
            throw new AssertionError("the committed output is not each input record once");
        }
        if (RESTORED.get() < 0 || aborted == 0) {
            throw new AssertionError("the job did not fail in the middle of a transaction");
        }
        System.out.println("each record was copied once");
    }

    static void copy(String brokers, String input, String output) throws Exception {
        var flink = StreamExecutionEnvironment.createLocalEnvironment(2, Configuration.fromMap(Map.of(
                "execution.checkpointing.interval", "1s",
                "execution.checkpointing.min-pause", "1s",
                "restart-strategy.type", "fixed-delay",
                "restart-strategy.fixed-delay.attempts", "1",
                "jobmanager.bind-host", "127.0.0.1",
                "rest.bind-address", "127.0.0.1")));
        var source = KafkaSource.<String>builder().setBootstrapServers(brokers).setTopics(input).setGroupId(input)
                .setStartingOffsets(OffsetsInitializer.earliest()).setBounded(OffsetsInitializer.latest())
                .setValueOnlyDeserializer(new SimpleStringSchema()).build();
        var sink = KafkaSink.<String>builder().setBootstrapServers(brokers)
                .setRecordSerializer(KafkaRecordSerializationSchema.builder()
                        .setTopic(output).setValueSerializationSchema(new SimpleStringSchema()).build())
                .setDeliveryGuarantee(DeliveryGuarantee.EXACTLY_ONCE).setTransactionalIdPrefix(output)
                // Flink's default of an hour is above transaction.max.timeout.ms, here as in Kafka.
                .setProperty("transaction.timeout.ms", "900000").build();
        flink.fromSource(source, WatermarkStrategy.noWatermarks(), "input").map(new FailsOnce()).sinkTo(sink);
        flink.execute();
    }

    /** All values of a topic, sorted. Waits for open transactions. */
    static List<String> read(String brokers, String topic, String isolation) {
        var partitions = IntStream.range(0, PARTITIONS).mapToObj(index -> new TopicPartition(topic, index)).toList();
        var values = new ArrayList<String>();
        try (var consumer = consumer(brokers, isolation); var uncommitted = consumer(brokers, "read_uncommitted")) {
            var ends = uncommitted.endOffsets(partitions);
            consumer.assign(partitions);
            consumer.seekToBeginning(partitions);
            while (partitions.stream().anyMatch(partition -> consumer.position(partition) < ends.get(partition))) {
                consumer.poll(Duration.ofMillis(200)).forEach(record -> values.add(record.value()));
            }
        }
        return values.stream().sorted().toList();
    }

    static KafkaConsumer<String, String> consumer(String brokers, String isolation) {
        Map<String, Object> settings = Map.of("bootstrap.servers", brokers, "isolation.level", isolation);
        return new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer());
    }

    /** The instance that reads partition 0 throws 500 records after a completed checkpoint that covers records. */
    public static class FailsOnce implements MapFunction<String, String>, CheckpointedFunction, CheckpointListener {
        private int seen, seenAtSnapshot, failsAt;
        private boolean readsFirstPartition;

        @Override
        public String map(String value) throws InterruptedException {
            if (RESTORED.get() < 0) {
                // slow enough for checkpoints to happen before the input ends
                Thread.sleep(1);
                readsFirstPartition |= Integer.parseInt(value) % PARTITIONS == 0;
                if (readsFirstPartition && ++seen == failsAt) {
                    throw new IllegalStateException("the planned failure");
                }
            }
            return "copied " + value;
        }

        @Override
        public void snapshotState(FunctionSnapshotContext context) {
            seenAtSnapshot = seen;
        }

        @Override
        public void notifyCheckpointComplete(long checkpoint) {
            if (seenAtSnapshot > 0 && failsAt == 0) {
                failsAt = seen + 500;
            }
        }

        @Override
        public void initializeState(FunctionInitializationContext context) {
            context.getRestoredCheckpointId().ifPresent(RESTORED::set);
        }
    }
}
