import java.time.Duration;
import java.util.*;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.*;
import org.apache.kafka.common.errors.ProducerFencedException;
import org.apache.kafka.common.serialization.*;

/** Transactions BOOTSTRAP PREFIX: what is committed is read, what is aborted is not, and each input is worked on once. */
public class Transactions {
    static final String RACK = System.getenv().getOrDefault("CLIENT_RACK", "");
    static String bootstrap;

    static Producer<String, String> producer(String id) {
        Map<String, Object> settings = new HashMap<>(Map.of("bootstrap.servers", bootstrap, "transaction.timeout.ms", 20000));
        if (id != null) settings.put("transactional.id", id);
        return new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer());
    }

    static Consumer<String, String> consumer(String group, String isolation) {
        Map<String, Object> settings = Map.of("bootstrap.servers", bootstrap, "client.rack", RACK,
            "group.id", group, "isolation.level", isolation,
            "auto.offset.reset", "earliest", "enable.auto.commit", false);
        return new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer());
    }

    /** All values of a topic, sorted. */
    static List<String> read(String topic, String isolation) {
        try (Consumer<String, String> consumer = consumer("none", isolation)) {
            List<TopicPartition> partitions = new ArrayList<>();
            consumer.partitionsFor(topic).forEach(it -> partitions.add(new TopicPartition(topic, it.partition())));
            consumer.assign(partitions);
            consumer.seekToBeginning(partitions);
            Map<TopicPartition, Long> ends = consumer.endOffsets(partitions);
            List<String> values = new ArrayList<>();
            while (partitions.stream().anyMatch(it -> consumer.position(it) < ends.get(it)))
                consumer.poll(Duration.ofMillis(100)).forEach(record -> values.add(record.value()));
            Collections.sort(values);
            return values;
        }
    }

    static void check(Object wanted, Object found) {
        if (!wanted.equals(found)) throw new AssertionError("wanted " + wanted + ", found " + found);
    }

    public static void main(String[] args) throws Exception {
        bootstrap = args[0];
        String in = args[1] + "-in", out = args[1] + "-out", id = args[1] + "-id";
        try (Admin admin = Admin.create(Map.of("bootstrap.servers", bootstrap))) {
            admin.createTopics(List.of(new NewTopic(in, 3, (short) -1), new NewTopic(out, 3, (short) -1))).all().get();
        }
        Producer<String, String> first = producer(id);
        first.initTransactions();
        for (int round = 0; round < 6; round++) {
            first.beginTransaction();
            for (int n = 0; n < 4; n++) first.send(new ProducerRecord<>(out, n % 3, "k", (round % 2 == 0 ? "kept " : "gone ") + round + n));
            first.flush();
            if (round % 2 == 0) first.commitTransaction(); else first.abortTransaction();
        }
        List<String> kept = new ArrayList<>();
        for (int round = 0; round < 6; round += 2) for (int n = 0; n < 4; n++) kept.add("kept " + round + n);
        check(kept, read(out, "read_committed"));
        check(24, read(out, "read_uncommitted").size());

        // another producer takes the id: the open transaction is aborted, and the first one is shut out
        first.beginTransaction();
        first.send(new ProducerRecord<>(out, "gone for good")).get();
        Producer<String, String> second = producer(id);
        second.initTransactions();
        try {
            first.commitTransaction();
            throw new AssertionError("a producer that was shut out has committed");
        } catch (ProducerFencedException expected) {
            first.close();
        }
        check(kept, read(out, "read_committed"));

        // consume, transform, produce
        Set<String> wanted = new TreeSet<>(kept);
        try (Producer<String, String> source = producer(null)) {
            for (int n = 0; n < 300; n++) {
                source.send(new ProducerRecord<>(in, n % 3, null, "" + n));
                wanted.add("done " + n);
            }
        }
        int done = 0;
        try (Consumer<String, String> consumer = consumer(args[1], "read_committed")) {
            consumer.subscribe(List.of(in));
            for (int round = 0; done < 300; round++) {
                ConsumerRecords<String, String> records = consumer.poll(Duration.ofSeconds(1));
                if (records.isEmpty()) continue;
                second.beginTransaction();
                Map<TopicPartition, OffsetAndMetadata> offsets = new HashMap<>();
                for (ConsumerRecord<String, String> record : records) {
                    second.send(new ProducerRecord<>(out, "done " + record.value()));
                    offsets.put(new TopicPartition(in, record.partition()), new OffsetAndMetadata(record.offset() + 1));
                }
                second.sendOffsetsToTransaction(offsets, consumer.groupMetadata());
                if (round % 2 == 0) {
                    second.abortTransaction();
                    Map<TopicPartition, OffsetAndMetadata> committed = consumer.committed(consumer.assignment());
                    for (TopicPartition partition : consumer.assignment()) {
                        OffsetAndMetadata offset = committed.get(partition);
                        if (offset == null) consumer.seekToBeginning(List.of(partition)); else consumer.seek(partition, offset);
                    }
                } else {
                    second.commitTransaction();
                    done += records.count();
                }
            }
        }
        second.close();
        check(new ArrayList<>(wanted), read(out, "read_committed"));
        System.out.println("ok");
    }
}
