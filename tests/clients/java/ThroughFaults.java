import java.time.Duration;
import java.util.*;
import java.util.concurrent.*;
import java.util.concurrent.atomic.AtomicBoolean;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.*;
import org.apache.kafka.common.errors.RetriableException;
import org.apache.kafka.common.serialization.*;

/** ThroughFaults BOOTSTRAP TOPIC GROUP: a producer and a consumer with Kafka's defaults, until standard input ends. */
public class ThroughFaults {
    static final String RACK = System.getenv().getOrDefault("CLIENT_RACK", "");
    static final int PARTITIONS = 3;
    static final Queue<String> wrong = new ConcurrentLinkedQueue<>();
    /** Each value's partition and offset. */
    static final Map<Integer, List<Long>> acked = new ConcurrentHashMap<>();
    static final Map<List<Long>, Integer> seen = new ConcurrentHashMap<>();
    static final AtomicBoolean over = new AtomicBoolean(), written = new AtomicBoolean();

    static void produce(Map<String, Object> settings, String topic) {
        try (Producer<String, String> producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer())) {
            for (int n = 0; !over.get(); n++) {
                int value = n;
                producer.send(new ProducerRecord<>(topic, n % PARTITIONS, null, "" + n), (place, error) -> {
                    if (error != null) wrong.add("not written: " + error);
                    else acked.put(value, List.of((long) place.partition(), place.offset()));
                });
                Thread.sleep(4);
            }
        } catch (InterruptedException error) {
            wrong.add(error.toString());
        }
        written.set(true);
    }

    static boolean isRead() {
        return written.get() && new HashSet<>(seen.values()).containsAll(acked.keySet());
    }

    static void consume(Map<String, Object> settings, String topic) {
        Map<TopicPartition, Long> committed = new HashMap<>();
        try (KafkaConsumer<String, String> consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
            consumer.subscribe(List.of(topic));
            while (!isRead() && wrong.isEmpty()) {
                ConsumerRecords<String, String> records = consumer.poll(Duration.ofMillis(200));
                for (ConsumerRecord<String, String> record : records) {
                    int value = Integer.parseInt(record.value());
                    Integer before = seen.putIfAbsent(List.of((long) record.partition(), record.offset()), value);
                    if (before != null && before != value) wrong.add(record + " was " + before);
                }
                if (records.isEmpty()) continue;
                try {
                    consumer.commitSync();
                    for (Map.Entry<TopicPartition, OffsetAndMetadata> one : consumer.committed(consumer.assignment()).entrySet()) {
                        if (one.getValue() == null) continue;
                        Long last = committed.put(one.getKey(), one.getValue().offset());
                        if (last != null && last > one.getValue().offset()) wrong.add(one + " is committed, once it was " + last);
                    }
                } catch (CommitFailedException | RetriableException error) {
                    // the group was formed anew meanwhile
                }
            }
        } catch (RuntimeException error) {
            wrong.add("the consumer ended: " + error);
        }
    }

    public static void main(String[] args) throws Exception {
        String bootstrap = args[0], topic = args[1];
        Map<String, Object> common = Map.of("bootstrap.servers", bootstrap, "client.rack", RACK);
        try (Admin admin = Admin.create(common)) {
            admin.createTopics(List.of(new NewTopic(topic, PARTITIONS, (short) 3))).all().get();
        }
        Map<String, Object> reading = new HashMap<>(common);
        reading.put("group.id", args[2]);
        reading.put("auto.offset.reset", "earliest");
        reading.put("enable.auto.commit", "false");
        List<Thread> workers = List.of(new Thread(() -> produce(common, topic)), new Thread(() -> consume(reading, topic)));
        for (Thread worker : workers) {
            worker.setDaemon(true);
            worker.start();
        }
        while ((acked.isEmpty() || seen.isEmpty()) && wrong.isEmpty()) Thread.sleep(50);
        System.out.println("works");
        while (System.in.read() >= 0) { }
        over.set(true);
        for (Thread worker : workers) worker.join(180_000);
        if (!isRead()) wrong.add(acked.size() + " written, " + seen.size() + " read");
        // a batch whose first answer got lost may be acknowledged without its offset
        for (Map.Entry<Integer, List<Long>> one : acked.entrySet())
            if (one.getValue().get(1) >= 0 && !one.getKey().equals(seen.get(one.getValue()))) wrong.add(one + ", where " + seen.get(one.getValue()) + " is");
        if (new HashSet<>(seen.values()).size() != seen.size()) wrong.add("a value is there twice");
        int[] last = new int[PARTITIONS];
        List<List<Long>> places = new ArrayList<>(seen.keySet());
        places.sort(Comparator.<List<Long>>comparingLong(place -> place.get(0)).thenComparingLong(place -> place.get(1)));
        for (List<Long> place : places) {
            int partition = place.get(0).intValue(), value = seen.get(place);
            if (value < last[partition]) wrong.add(value + " behind " + last[partition]);
            last[partition] = value;
        }
        if (!wrong.isEmpty()) throw new AssertionError(wrong.stream().limit(3).toList());
        System.out.println("ok " + acked.size());
    }
}
