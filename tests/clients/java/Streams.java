import java.time.Duration;
import java.time.Instant;
import java.util.*;
import java.util.function.BooleanSupplier;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.*;
import org.apache.kafka.common.utils.Bytes;
import org.apache.kafka.streams.*;
import org.apache.kafka.streams.CloseOptions;
import org.apache.kafka.streams.errors.InvalidStateStoreException;
import org.apache.kafka.streams.kstream.*;
import org.apache.kafka.streams.state.*;

/**
 * Programs over Kafka Streams; DIRECTORY is where one keeps its local state.
 * Streams count BOOTSTRAP NAME DIRECTORY counts words, loses its directory, and counts on from the changelogs.
 * Streams sum BOOTSTRAP NAME DIRECTORY adds up the numbers of each key, exactly once, until standard input ends or it is killed.
 * Streams feed BOOTSTRAP NAME writes the numbers until standard input ends, and then checks what the other has written.
 */
public class Streams {
    static final String RACK = System.getenv().getOrDefault("CLIENT_RACK", "");
    static final int PARTITIONS = 3;
    static final long END = System.nanoTime() + 100_000_000_000L;
    static String bootstrap, in, out, name;

    static void check(boolean holds, Object what) {
        if (!holds) throw new AssertionError(what);
    }

    static void waitUntil(BooleanSupplier holds, String what) throws InterruptedException {
        for (; !holds.getAsBoolean(); Thread.sleep(50)) check(System.nanoTime() < END, what);
    }

    static Producer<String, String> producer() {
        return new KafkaProducer<>(Map.of("bootstrap.servers", bootstrap), new StringSerializer(), new StringSerializer());
    }

    /** What is committed in the topic of the results, in the order of each partition. */
    static List<ConsumerRecord<String, Long>> results(Admin admin) throws Exception {
        Map<String, Object> settings = Map.of("bootstrap.servers", bootstrap, "client.rack", RACK, "isolation.level", "read_committed");
        List<ConsumerRecord<String, Long>> records = new ArrayList<>();
        try (Consumer<String, Long> consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new LongDeserializer())) {
            List<TopicPartition> partitions = new ArrayList<>();
            for (int n = 0; n < PARTITIONS; n++) partitions.add(new TopicPartition(out, n));
            consumer.assign(partitions);
            consumer.seekToBeginning(partitions);
            // a transaction that a killed program left open is before these, so this waits until the broker has aborted it
            Map<TopicPartition, Long> ends = new HashMap<>();
            for (TopicPartition one : partitions)
                ends.put(one, admin.listOffsets(Map.of(one, OffsetSpec.latest())).partitionResult(one).get().offset());
            long deadline = System.nanoTime() + 60_000_000_000L;
            while (partitions.stream().anyMatch(it -> consumer.position(it) < ends.get(it))) {
                check(System.nanoTime() < deadline, "the end does not come: " + ends + ", at " + partitions.stream().map(consumer::position).toList());
                consumer.poll(Duration.ofMillis(100)).forEach(records::add);
            }
        }
        return records;
    }

    static KafkaStreams start(StreamsBuilder builder, String directory, Map<String, Object> more) {
        Properties settings = new Properties();
        settings.putAll(Map.of("application.id", name, "bootstrap.servers", bootstrap, "client.rack", RACK,
            "state.dir", directory, "num.stream.threads", 2,
            "commit.interval.ms", 500, "auto.offset.reset", "earliest", "session.timeout.ms", 6000));
        settings.put("default.key.serde", Serdes.String().getClass());
        settings.put("default.value.serde", Serdes.String().getClass());
        settings.putAll(more);
        KafkaStreams streams = new KafkaStreams(builder.build(), settings);
        streams.start();
        return streams;
    }

    static void count(Admin admin, String directory) throws Exception {
        StreamsBuilder builder = new StreamsBuilder();
        KGroupedStream<String, String> words = builder.<String, String>stream(in)
            .flatMapValues(line -> List.of(line.split(" "))).groupBy((key, word) -> word);
        words.count(Materialized.as("counts")).toStream().to(out, Produced.with(Serdes.String(), Serdes.Long()));
        words.windowedBy(TimeWindows.ofSizeWithNoGrace(Duration.ofHours(1))).count(Materialized.as("hours"));
        Map<String, Long> wanted = new TreeMap<>();
        for (int round = 0; round < 2; round++) {
            try (Producer<String, String> producer = producer()) {
                for (int n = 0; n < 3000; n++) {
                    String line = "word-" + n % 7 + " word-" + n % 50 + " round-" + round;
                    for (String word : line.split(" ")) wanted.merge(word, 1L, Long::sum);
                    producer.send(new ProducerRecord<>(in, "" + n, line));
                }
            }
            KafkaStreams streams = start(builder, directory, Map.of());
            waitUntil(() -> stored(streams).equals(List.of(wanted, wanted)), "the stores hold other counts than " + wanted);
            // leaves its group at once; by default the group waits for it until the session times out
            streams.close(CloseOptions.groupMembershipOperation(CloseOptions.GroupMembershipOperation.LEAVE_GROUP));
            // the next round has to restore both stores from their changelogs
            streams.cleanUp();
        }
        Map<String, Long> last = new TreeMap<>();
        for (ConsumerRecord<String, Long> record : results(admin)) last.put(record.key(), record.value());
        check(last.equals(wanted), last + " instead of " + wanted);
        System.out.println("ok " + wanted.size());
    }

    /** Both stores' counts, those of the windows added up; nothing while they are restored. */
    static List<Map<String, Long>> stored(KafkaStreams streams) {
        Map<String, Long> counts = new TreeMap<>(), hours = new TreeMap<>();
        try (KeyValueIterator<String, Long> all = streams.store(
                 StoreQueryParameters.fromNameAndType("counts", QueryableStoreTypes.<String, Long>keyValueStore())).all();
             KeyValueIterator<Windowed<String>, Long> windows = streams.store(
                 StoreQueryParameters.fromNameAndType("hours", QueryableStoreTypes.<String, Long>windowStore())).all()) {
            all.forEachRemaining(one -> counts.put(one.key, one.value));
            windows.forEachRemaining(one -> hours.merge(one.key.key(), one.value, Long::sum));
        } catch (InvalidStateStoreException notYet) {
            return List.of();
        }
        return List.of(counts, hours);
    }

    static void sum(String directory) throws Exception {
        StreamsBuilder builder = new StreamsBuilder();
        builder.<String, String>stream(in).groupByKey()
            .aggregate(() -> 0L, (key, value, sum) -> sum + Long.parseLong(value), Materialized.<String, Long, KeyValueStore<Bytes, byte[]>>as("sums").withValueSerde(Serdes.Long()))
            .toStream().to(out, Produced.with(Serdes.String(), Serdes.Long()));
        // without a cache each number leads to a result
        KafkaStreams streams = start(builder, directory, Map.of("processing.guarantee", "exactly_once_v2", "statestore.cache.max.bytes", 0,
            "producer.transaction.timeout.ms", 6000));
        waitUntil(() -> streams.state() == KafkaStreams.State.RUNNING, "it does not run");
        System.out.println("works");
        while (System.in.read() >= 0) { }
        check(streams.state() == KafkaStreams.State.RUNNING, streams.state());
        streams.close();
        System.out.println("ok 0");
    }

    static void feed(Admin admin) throws Exception {
        Map<String, List<Long>> wanted = new TreeMap<>();
        int written = 0;
        try (Producer<String, String> producer = producer()) {
            System.out.println("works");
            // standard input is a pipe: its end is read as -1, and until then nothing is in it
            Thread input = new Thread(() -> {
                try { while (System.in.read() >= 0) { } } catch (java.io.IOException ended) { }
            });
            input.start();
            // in bursts: a request for each record would leave three nodes on two cores no time for the application
            for (; input.isAlive(); Thread.sleep(written % 25 == 0 ? 100 : 0)) {
                List<Long> sums = wanted.computeIfAbsent("key-" + written % 11, key -> new ArrayList<>());
                sums.add((sums.isEmpty() ? 0 : sums.get(sums.size() - 1)) + written);
                producer.send(new ProducerRecord<>(in, "key-" + written % 11, "" + written));
                written++;
            }
        }
        // the application has started twice by now, which can take a minute
        long deadline = System.nanoTime() + 100_000_000_000L;
        // the results are committed together with these offsets
        for (long done = 0; done < written; Thread.sleep(50)) {
            check(System.nanoTime() < deadline, done + " of " + written + " are done");
            done = 0;
            // each transaction's marker takes an offset, but only in the topic of the results
            for (OffsetAndMetadata offset : admin.listConsumerGroupOffsets(name).partitionsToOffsetAndMetadata().get().values()) done += offset.offset();
        }
        Map<String, List<Long>> found = new TreeMap<>();
        for (ConsumerRecord<String, Long> record : results(admin)) found.computeIfAbsent(record.key(), key -> new ArrayList<>()).add(record.value());
        for (String key : wanted.keySet())
            check(wanted.get(key).equals(found.get(key)), key + ": " + found.get(key) + " instead of " + wanted.get(key));
        check(found.size() == wanted.size(), found.keySet());
        System.out.println("ok " + written);
    }

    public static void main(String[] args) throws Exception {
        bootstrap = args[1];
        name = args[2];
        in = name + "-in";
        out = name + "-out";
        if (args[0].equals("sum")) {
            sum(args[3]);
            return;
        }
        try (Admin admin = Admin.create(Map.of("bootstrap.servers", bootstrap))) {
            admin.createTopics(List.of(new NewTopic(in, PARTITIONS, (short) -1), new NewTopic(out, PARTITIONS, (short) -1))).all().get();
            if (args[0].equals("count")) count(admin, args[3]); else feed(admin);
        }
    }
}
