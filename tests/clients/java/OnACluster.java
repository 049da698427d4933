import java.time.Duration;
import java.util.*;
import java.util.concurrent.*;
import java.util.stream.IntStream;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.*;

/** OnACluster BOOTSTRAP (write TRANSACTIONS | read TOPIC END): the two steps of a case in on_a_cluster.rs, which describes them. */
public class OnACluster {
    static final String RACK = System.getenv().getOrDefault("CLIENT_RACK", "");
    static final int PARTITIONS = 12;

    static void write(String bootstrap, String codec, int transactions) throws Exception {
        Map<String, Object> settings = Map.of("bootstrap.servers", bootstrap, "transactional.id", codec, "compression.type", codec);
        try (Producer<String, String> producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer())) {
            producer.initTransactions();
            for (int round = 0; round < transactions; round++) {
                producer.beginTransaction();
                List<Future<RecordMetadata>> sent = new ArrayList<>();
                for (int partition = 0; partition < PARTITIONS; partition++) {
                    for (String topic : List.of("all", "last")) {
                        var record = new ProducerRecord<>(topic, partition, "key", codec + " " + round + " " + partition);
                        record.headers().add("padding", new byte[300]);
                        sent.add(producer.send(record));
                    }
                }
                for (var one : sent) one.get();
                if (round % 4 == 2) producer.abortTransaction(); else producer.commitTransaction();
            }
        }
    }

    static void read(String bootstrap, String topic, String end) {
        Map<String, Object> settings = Map.of("bootstrap.servers", bootstrap, "client.rack", RACK, "isolation.level", "read_committed",
            "auto.offset.reset", "earliest");
        try (Consumer<String, String> consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
            consumer.assign(IntStream.range(0, PARTITIONS).mapToObj(it -> new TopicPartition(topic, it)).toList());
            for (int ends = 0; ends < PARTITIONS; ) {
                for (var record : consumer.poll(Duration.ofSeconds(1))) {
                    System.out.println(record.value());
                    if (record.value().equals(end)) ends++;
                }
            }
        }
    }

    public static void main(String[] args) throws Exception {
        if (args[1].equals("read")) {
            read(args[0], args[2], args[3]);
            return;
        }
        List<Callable<Void>> producers = new ArrayList<>();
        for (String codec : List.of("none", "gzip", "snappy", "lz4", "zstd")) {
            producers.add(() -> {
                write(args[0], codec, Integer.parseInt(args[2]));
                return null;
            });
        }
        ExecutorService threads = Executors.newCachedThreadPool();
        List<Future<Void>> results = threads.invokeAll(producers);
        threads.shutdown();
        for (var result : results) result.get();
    }
}
