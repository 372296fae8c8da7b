package quorate.interop.failover;

import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.util.Map;
import java.util.Set;
import java.util.TreeSet;
import java.util.concurrent.ConcurrentSkipListSet;
import java.util.concurrent.locks.LockSupport;
import java.util.function.Consumer;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.producer.LocalTransactionState;
import org.apache.rocketmq.client.producer.TransactionListener;
import org.apache.rocketmq.client.producer.TransactionMQProducer;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageExt;
import quorate.interop.Clients;
import quorate.interop.Inbox;

/**
 * Two transactional producers of one group that begin one transaction after another. One of them is a process of its own, which
 * is killed in the middle; then the other one is asked about its transactions. All that is committed arrives, once, and nothing
 * else.
 *
 * <p>The body of a message says how its transaction ends, so that every member of the group can tell.
 */
public final class Transactions implements Program {
    private static final String[] ENDS = {"commit", "rollback", "ask-commit", "ask-rollback"};
    private static final String TOLD = "half ";
    private static final int KILLED_AFTER_MS = 15_000;
    /** With these the broker asks each second. */
    private static final Map<String, String> SETTINGS =
        Map.of("transactionCheckInterval", "1000", "transactionTimeOut", "500", "transactionCheckMax", "1000");

    private final Set<String> halves = new ConcurrentSkipListSet<>();

    private static final class Listener implements TransactionListener {
        private final Consumer<String> halfIsStored;

        Listener(Consumer<String> halfIsStored) {
            this.halfIsStored = halfIsStored;
        }

        @Override
        public LocalTransactionState executeLocalTransaction(Message message, Object argument) {
            String body = new String(message.getBody(), StandardCharsets.UTF_8);
            halfIsStored.accept(body);
            return body.startsWith("ask") ? LocalTransactionState.UNKNOW : decide(body);
        }

        @Override
        public LocalTransactionState checkLocalTransaction(MessageExt message) {
            return decide(Inbox.body(message));
        }

        private static LocalTransactionState decide(String body) {
            return body.contains("commit") ? LocalTransactionState.COMMIT_MESSAGE : LocalTransactionState.ROLLBACK_MESSAGE;
        }
    }

    /** The producer that will be killed. Arguments: name server, suffix. */
    public static void main(String[] args) throws Exception {
        Clients clients = new Clients(args[0], args[1]);
        TransactionMQProducer producer = producer(clients, "mortal", body -> {
            System.out.println(TOLD + body);
            System.out.flush();
        });
        Thread sending = new Thread(() -> {
            for (int number = 0; true; number++) {
                begin(producer, clients, "mortal", number);
                LockSupport.parkNanos(20_000_000);
            }
        });
        sending.start();
        System.in.read(); // ends with the process that started this one
        System.exit(0);
    }

    @Override
    public String run(Clients clients, Period period) throws Exception {
        new Cluster(clients, "transactions").putSettings(SETTINGS);
        String topic = clients.topic("transactions");
        TransactionMQProducer producer = producer(clients, "lasting", halves::add);
        Process mortal = new ProcessBuilder(
            "java", "-Xmx128m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-Duser.home=" + System.getProperty("user.home"),
            "-cp", System.getProperty("java.class.path"), Transactions.class.getName(), clients.namesrv(), clients.suffix())
            .redirectError(ProcessBuilder.Redirect.DISCARD).start();
        Thread reader = new Thread(() -> read(mortal));
        reader.start();
        Inbox inbox = new Inbox();
        DefaultMQPushConsumer consumer = clients.consumer("transactions", topic, "*");
        consumer.registerMessageListener(Clients.into(inbox));
        consumer.start();
        int failed = 0;
        long begin = 0;
        try {
            for (int number = 0; period.goesOn(20); number++) {
                failed += begin(producer, clients, "lasting", number) ? 0 : 1;
                if (begin == 0) {
                    Patience.check(mortal.isAlive(), "the other producer has ended");
                    if (halves.stream().anyMatch(body -> body.contains("mortal")) && !inbox.all().isEmpty()) {
                        period.ready();
                        begin = System.currentTimeMillis();
                    }
                } else if (System.currentTimeMillis() - begin > KILLED_AFTER_MS) {
                    mortal.destroyForcibly();
                }
            }
        } finally {
            mortal.destroyForcibly().waitFor();
            reader.join();
        }
        Set<String> committed = new TreeSet<>(halves);
        committed.removeIf(body -> !body.contains("commit"));
        inbox.await(committed, Clients.PATIENCE_S);
        Thread.sleep(3_000); // time enough for three more rounds of questions
        Set<String> others = inbox.bodies();
        others.removeIf(body -> body.contains("commit"));
        Patience.check(others.isEmpty(), "delivered although rolled back: " + others);
        Patience.check(inbox.storedTwice().isEmpty(), "stored twice: " + inbox.storedTwice());
        return halves.size() + " half messages, " + inbox.bodies().size() + " delivered, " + failed + " failed";
    }

    private static TransactionMQProducer producer(Clients clients, String name, Consumer<String> halfIsStored) throws Exception {
        TransactionMQProducer producer =
            clients.configured(new TransactionMQProducer(clients.producerGroup("transactions"), Clients.PRODUCER), "p_" + name);
        producer.setTransactionListener(new Listener(halfIsStored));
        producer.start();
        return producer;
    }

    private static boolean begin(TransactionMQProducer producer, Clients clients, String name, int number) {
        String body = ENDS[number % ENDS.length] + "-" + name + "-" + number;
        try {
            producer.sendMessageInTransaction(Clients.message(clients.topic("transactions"), "", "", body), null);
            return true;
        } catch (Exception error) {
            return false; // stored or not: nobody waits for it
        }
    }

    private void read(Process mortal) {
        new BufferedReader(new InputStreamReader(mortal.getInputStream(), StandardCharsets.UTF_8)).lines()
            .filter(line -> line.startsWith(TOLD)).forEach(line -> halves.add(line.substring(TOLD.length())));
    }
}
