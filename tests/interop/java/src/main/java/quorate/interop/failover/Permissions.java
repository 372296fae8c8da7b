package quorate.interop.failover;

import java.util.Set;
import java.util.TreeSet;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import quorate.interop.Clients;
import quorate.interop.Inbox;

/**
 * A topic that takes turns: it may be written and read, only written, only read. What is stored while it may not be read stays
 * there until it may, and while it may not be written, nothing is stored.
 */
public final class Permissions implements Program {
    private static final int READ = 4;
    private static final int WRITE = 2;
    private static final int QUEUES = 4;
    private static final int MESSAGES = 20;

    private final Inbox inbox = new Inbox();
    private final Set<String> sent = new TreeSet<>();

    @Override
    public String run(Clients clients, Period period) throws Exception {
        String topic = clients.topic("permissions");
        Cluster cluster = new Cluster(clients, "permissions");
        DefaultMQProducer producer = clients.producer("permissions");
        cluster.putTopic(topic, QUEUES, QUEUES, READ | WRITE);
        DefaultMQPushConsumer consumer = clients.consumer("permissions", topic, "*");
        consumer.registerMessageListener(Clients.into(inbox));
        consumer.start();
        int rounds = 0;
        do {
            send(producer, topic, "open-" + rounds);
            inbox.await(sent, Clients.PATIENCE_S);
            period.ready();

            cluster.putTopic(topic, QUEUES, QUEUES, WRITE);
            Set<String> hidden = send(producer, topic, "hidden-" + rounds);
            period.goesOn(1_500);
            hidden.retainAll(inbox.bodies());
            Patience.check(hidden.isEmpty(), "read although only writing is allowed: " + hidden);

            cluster.putTopic(topic, QUEUES, QUEUES, READ);
            inbox.await(sent, Clients.PATIENCE_S);
            untilItKnows(producer, topic);
            for (int number = 0; number < MESSAGES; number++) {
                String refused = "refused-" + rounds + "-" + number;
                Patience.check(!isStored(producer, topic, refused), refused + " was stored although only reading is allowed");
            }
            cluster.putTopic(topic, QUEUES, QUEUES, READ | WRITE);
            rounds++;
        } while (period.goesOn(200));
        send(producer, topic, "last");
        inbox.await(sent, Clients.PATIENCE_S);
        Patience.check(inbox.bodies().stream().noneMatch(body -> body.startsWith("refused")), "a refused message was stored");
        return rounds + " rounds, " + sent.size() + " messages";
    }

    private Set<String> send(DefaultMQProducer producer, String topic, String name) throws Exception {
        Set<String> bodies = new TreeSet<>();
        for (int number = 0; number < MESSAGES; number++) {
            String body = name + "-" + number;
            Patience.send(producer, Clients.message(topic, "", "", body));
            bodies.add(body);
        }
        sent.addAll(bodies);
        return bodies;
    }

    /**
     * Brokers leave it to the producer to see that the topic may not be written any more. A send that fails proves nothing:
     * it may have met a dead leader.
     */
    private static void untilItKnows(DefaultMQProducer producer, String topic) throws Exception {
        Patience.untilItWorks(() -> {
            var known = producer.getDefaultMQProducerImpl().getTopicPublishInfoTable().get(topic).getTopicRouteData();
            boolean isWritable = known.getQueueDatas().stream().anyMatch(queues -> (queues.getPerm() & WRITE) != 0);
            return isWritable ? null : true;
        });
    }

    private static boolean isStored(DefaultMQProducer producer, String topic, String body) throws InterruptedException {
        try {
            producer.send(Clients.message(topic, "", "", body));
            return true;
        } catch (InterruptedException error) {
            throw error;
        } catch (Exception error) {
            return false;
        }
    }
}
