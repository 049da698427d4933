import java.time.Duration;
import java.util.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.errors.RebalanceInProgressException;
import org.apache.kafka.common.serialization.*;

/**
 * GroupMember BOOTSTRAP GROUP TOPIC [KEY=VALUE..]: consumers that print the lines of `members.rs` until standard input ends. Any exception ends
 * the program. In a value, # stands for the consumer's number. These settings are the program's own:
 *
 * members=N runs N consumers, to save JVMs.
 * commit=revoked commits automatically, and also in onPartitionsRevoked.
 * commit=remembered commits a map of offsets after each poll and in onPartitionsRevoked, and never clears it.
 * commit=transaction copies each poll's records to GROUP-copy, in one transaction with their offsets.
 */
public class GroupMember implements ConsumerRebalanceListener {
    final String group, topic, commit;
    final Consumer<String, String> consumer;
    final Map<TopicPartition, OffsetAndMetadata> offsets = new HashMap<>();
    Producer<String, String> producer;

    GroupMember(String[] args, Map<String, String> given, int number) {
        group = args[1];
        topic = args[2];
        commit = given.getOrDefault("commit", "auto");

        Map<String, Object> settings = new HashMap<>(Map.of("bootstrap.servers", args[0], "group.id", args[1], "auto.offset.reset", "earliest",
            "enable.auto.commit", commit.equals("auto") || commit.equals("revoked")));
        given.forEach((key, value) -> settings.put(key, value.replace("#", "" + number)));
        consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer());

        if (commit.equals("transaction")) {
            producer = new KafkaProducer<>(Map.of("bootstrap.servers", args[0], "transactional.id", args[1] + "-" + number),
                new StringSerializer(), new StringSerializer());
            producer.initTransactions();
        }
    }

    /** Writes a line with one system call, because other processes append to the same file. */
    static void say(String line) {
        System.out.print(line + "\n");
    }

    @Override
    public void onPartitionsAssigned(Collection<TopicPartition> partitions) {
        for (TopicPartition partition : partitions) say("assigned " + partition.partition());
    }

    @Override
    public void onPartitionsRevoked(Collection<TopicPartition> partitions) {
        if (commit.equals("revoked")) consumer.commitSync();
        if (commit.equals("remembered")) consumer.commitSync(offsets);
    }

    void run() {
        consumer.subscribe(List.of(topic), this);
        while (true) {
            ConsumerRecords<String, String> records = consumer.poll(Duration.ofMillis(500));
            for (ConsumerRecord<String, String> record : records) {
                say("record " + record.partition() + " " + record.offset());
                offsets.put(new TopicPartition(topic, record.partition()), new OffsetAndMetadata(record.offset() + 1));
            }

            if (commit.equals("remembered")) commitRemembered();
            if (commit.equals("transaction") && !records.isEmpty()) copy(records);
        }
    }

    void commitRemembered() {
        try {
            consumer.commitSync(offsets);
        } catch (RebalanceInProgressException | CommitFailedException rebalancing) {
            // Any cooperative or KIP-848 rebalance can cause these, and the next poll completes it.
        }
    }

    void copy(ConsumerRecords<String, String> records) {
        producer.beginTransaction();
        for (ConsumerRecord<String, String> record : records)
            producer.send(new ProducerRecord<>(group + "-copy", record.partition(), null, record.value()));
        producer.sendOffsetsToTransaction(records.nextOffsets(), consumer.groupMetadata());
        producer.commitTransaction();
    }

    public static void main(String[] args) throws Exception {
        Thread.setDefaultUncaughtExceptionHandler((thread, error) -> {
            error.printStackTrace();
            Runtime.getRuntime().halt(1);
        });

        Map<String, String> given = new HashMap<>();
        for (String setting : Arrays.copyOfRange(args, 3, args.length)) given.put(setting.split("=", 2)[0], setting.split("=", 2)[1]);
        for (int number = 0; number < Integer.parseInt(given.getOrDefault("members", "1")); number++)
            new Thread(new GroupMember(args, given, number)::run).start();

        while (System.in.read() >= 0);
        Runtime.getRuntime().halt(0);
    }
}
