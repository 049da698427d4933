import java.time.Duration;
import java.util.*;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.*;
import org.apache.kafka.common.serialization.*;
import org.apache.kafka.common.utils.internals.Exit;
import org.apache.kafka.tools.consumer.group.ShareGroupCommand;

/** NewGroups migrate|share BOOTSTRAP NAME: the name is that of the topic and of the group. */
public class NewGroups {
    static final String RACK = System.getenv().getOrDefault("CLIENT_RACK", "");
    static String bootstrap, name;
    static Admin admin;
    static Producer<String, String> producer;
    static int sent;
    static final Set<String> read = new HashSet<>();

    static Map<String, Object> settings(String... more) {
        var all = new HashMap<String, Object>(Map.of("bootstrap.servers", bootstrap, "client.rack", RACK, "group.id", name));
        all.putAll(Map.of("key.deserializer", StringDeserializer.class, "value.deserializer", StringDeserializer.class));
        for (String pair : more) all.put(pair.split("=")[0], pair.split("=")[1]);
        return all;
    }

    static void check(boolean holds, Object what) {
        if (!holds) throw new AssertionError(what);
    }

    static void send() {
        producer.send(new ProducerRecord<>(name, "" + sent, "" + sent++));
    }

    public static void main(String[] arguments) throws Exception {
        bootstrap = arguments[1];
        name = arguments[2];
        admin = Admin.create(settings());
        producer = new KafkaProducer<>(settings(), new StringSerializer(), new StringSerializer());
        boolean shares = arguments[0].equals("share");
        admin.createTopics(List.of(new NewTopic(name, Optional.of(shares ? 1 : 6), Optional.empty()))).all().get();
        if (shares) share(); else migrate();
        System.out.println("ok");
    }

    static void migrate() throws Exception {
        var members = new ArrayDeque<Consumer<String, String>>();
        for (String protocol : List.of("classic", "consumer", "classic", "")) {
            if (members.size() == 2) members.remove().close();
            if (!protocol.isEmpty()) {
                var own = settings("group.protocol=" + protocol, "auto.offset.reset=earliest");
                if (protocol.equals("classic")) own.put("heartbeat.interval.ms", 200);
                members.add(new KafkaConsumer<>(own));
                members.getLast().subscribe(List.of(name));
            }
            var type = members.size() == 2 ? GroupType.CONSUMER : GroupType.CLASSIC;
            while (!members.stream().allMatch(it -> it.assignment().size() == 6 / members.size())
                || admin.describeConsumerGroups(List.of(name)).all().get().get(name).type() != type) {
                send();
                poll(members);
            }
            while (read.size() < sent) poll(members);
        }
        members.remove().close();
    }

    static void poll(Collection<Consumer<String, String>> members) {
        for (var member : members) member.poll(Duration.ofMillis(20)).forEach(it -> check(read.add(it.value()), "twice: " + it));
        var owned = members.stream().flatMap(it -> it.assignment().stream()).toList();
        check(new HashSet<>(owned).size() == owned.size(), owned);
    }

    static void tool(String line) {
        Exit.setExitProcedure((code, message) -> check(code == 0, line + ": " + message));
        ShareGroupCommand.main(("--bootstrap-server " + bootstrap + " --group " + name + " " + line).split(" "));
    }

    static void share() {
        String reset = "--reset-offsets --to-earliest --execute --topic " + name;
        tool(reset);
        while (sent < 300) send();
        var own = settings("share.acknowledgement.mode=explicit", "share.acquire.mode=record_limit", "max.poll.records=25");
        var members = List.of(new KafkaShareConsumer<String, String>(own), new KafkaShareConsumer<String, String>(own));
        members.forEach(it -> it.subscribe(List.of(name)));
        var renewed = new HashSet<Long>();
        while (read.size() < sent) {
            for (var member : members) {
                for (var record : member.poll(Duration.ofMillis(100))) {
                    long kind = record.offset() % 50;
                    int count = record.deliveryCount().get();
                    if (kind == 1 && count == 1) member.acknowledge(record, AcknowledgeType.RELEASE);
                    else if (kind == 2 && renewed.add(record.offset())) member.acknowledge(record, AcknowledgeType.RENEW);
                    else {
                        check(read.add(record.value()) && count == (kind == 1 ? 2 : 1), record);
                        member.acknowledge(record, kind == 3 ? AcknowledgeType.REJECT : AcknowledgeType.ACCEPT);
                    }
                }
                member.commitSync().values().forEach(error -> check(error.isEmpty(), error));
            }
        }
        members.forEach(KafkaShareConsumer::close);
        List.of("--describe", "--describe --state", reset, "--describe", "--delete-offsets --topic " + name, "--delete").forEach(NewGroups::tool);
    }
}
