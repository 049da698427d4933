import java.time.Duration;
import java.util.*;
import java.util.concurrent.atomic.*;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.*;
import org.apache.kafka.common.serialization.*;

/**
 * ExactlyOnce BOOTSTRAP PREFIX: two workers of a group copy each record once, until standard input ends.
 * ExactlyOnce BOOTSTRAP PREFIX ID: one more worker, with this transactional id, until it is killed.
 */
public class ExactlyOnce {
    static final String RACK = System.getenv().getOrDefault("CLIENT_RACK", "");
    static String bootstrap, in, out, group;
    static final AtomicBoolean over = new AtomicBoolean(), stop = new AtomicBoolean();
    static final AtomicInteger aborted = new AtomicInteger();

    static KafkaConsumer<String, String> consumer(String id) {
        return new KafkaConsumer<>(Map.of("bootstrap.servers", bootstrap, "client.rack", RACK,
            "group.id", id, "isolation.level", "read_committed",
            "auto.offset.reset", "earliest", "enable.auto.commit", false, "session.timeout.ms", 10000, "max.poll.records", 50),
            new StringDeserializer(), new StringDeserializer());
    }

    static KafkaProducer<String, String> producer(String id) {
        Map<String, Object> settings = new HashMap<>(Map.of("bootstrap.servers", bootstrap));
        if (id != null) settings.putAll(Map.of("transactional.id", id, "transaction.timeout.ms", 15000));
        return new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer());
    }

    /** Copies records in transactions. After any error the transaction is aborted, and its records are read again. */
    static void work(String id) {
        KafkaProducer<String, String> producer = null;
        try (KafkaConsumer<String, String> consumer = consumer(group)) {
            consumer.subscribe(List.of(in));
            while (!stop.get()) {
                ConsumerRecords<String, String> records = consumer.poll(Duration.ofMillis(200));
                if (records.isEmpty()) continue;
                try {
                    if (producer == null) {
                        producer = producer(id);
                        producer.initTransactions();
                    }
                    producer.beginTransaction();
                    Map<TopicPartition, OffsetAndMetadata> offsets = new HashMap<>();
                    for (ConsumerRecord<String, String> record : records) {
                        producer.send(new ProducerRecord<>(out, record.value()));
                        offsets.put(new TopicPartition(in, record.partition()), new OffsetAndMetadata(record.offset() + 1));
                    }
                    producer.sendOffsetsToTransaction(offsets, consumer.groupMetadata());
                    producer.commitTransaction();
                } catch (KafkaException error) {
                    aborted.incrementAndGet();
                    try {
                        producer.abortTransaction();
                    } catch (KafkaException fatal) {
                        producer.close(Duration.ZERO);
                        producer = null;
                    }
                    Map<TopicPartition, OffsetAndMetadata> committed = consumer.committed(consumer.assignment(), Duration.ofSeconds(60));
                    for (TopicPartition partition : consumer.assignment()) {
                        OffsetAndMetadata offset = committed.get(partition);
                        if (offset == null) consumer.seekToBeginning(List.of(partition)); else consumer.seek(partition, offset);
                    }
                }
            }
        }
        if (producer != null) producer.close();
    }

    public static void main(String[] args) throws Exception {
        bootstrap = args[0];
        in = args[1] + "-in"; out = args[1] + "-out"; group = args[1];
        if (args.length > 2) {
            work(args[2]);
            return;
        }
        Admin admin = Admin.create(Map.of("bootstrap.servers", bootstrap));
        admin.createTopics(List.of(new NewTopic(in, 3, (short) 3), new NewTopic(out, 3, (short) 3))).all().get();
        AtomicInteger written = new AtomicInteger();
        Thread source = new Thread(() -> {
            try (KafkaProducer<String, String> producer = producer(null)) {
                while (!over.get()) {
                    producer.send(new ProducerRecord<>(in, "" + written.getAndIncrement()));
                    try { Thread.sleep(2); } catch (InterruptedException ignored) { }
                }
            }
        });
        source.start();
        List<Thread> workers = new ArrayList<>();
        for (int n = 0; n < 2; n++) {
            String id = args[1] + "-" + n;
            workers.add(new Thread(() -> work(id)));
            // Else they would keep the program running after a failed check.
            workers.get(n).setDaemon(true);
            workers.get(n).start();
        }
        System.out.println("works");
        while (System.in.read() >= 0);
        over.set(true);
        source.join();
        long end = System.nanoTime() + 120_000_000_000L;
        for (long done = 0; done < written.get(); Thread.sleep(100)) {
            if (System.nanoTime() > end) throw new AssertionError(done + " of " + written + " are committed");
            long before = done;
            done = 0;
            for (OffsetAndMetadata offset : admin.listConsumerGroupOffsets(group).partitionsToOffsetAndMetadata().get().values())
                if (offset != null) done += offset.offset();
            // After a long run the workers are far behind.
            if (done > before) end = System.nanoTime() + 120_000_000_000L;
        }
        stop.set(true);
        for (Thread worker : workers) worker.join();
        BitSet copied = new BitSet();
        try (KafkaConsumer<String, String> reader = consumer("none")) {
            List<TopicPartition> partitions = List.of(new TopicPartition(out, 0), new TopicPartition(out, 1), new TopicPartition(out, 2));
            reader.assign(partitions);
            reader.seekToBeginning(partitions);
            Map<TopicPartition, Long> ends = reader.endOffsets(partitions);
            while (partitions.stream().anyMatch(it -> reader.position(it) < ends.get(it))) {
                if (System.nanoTime() > end) throw new AssertionError("the end does not come: " + ends);
                for (ConsumerRecord<String, String> record : reader.poll(Duration.ofMillis(100))) {
                    int value = Integer.parseInt(record.value());
                    if (copied.get(value)) throw new AssertionError(value + " is there twice");
                    copied.set(value);
                }
            }
        }
        if (copied.cardinality() != written.get()) throw new AssertionError(copied.cardinality() + " of " + written + " are there");
        System.err.println(aborted + " transactions were repeated");
        System.out.println("ok " + written);
    }
}
