package quorate.interop.failover;

import java.util.ArrayList;
import java.util.List;
import java.util.Set;
import java.util.TreeSet;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.rebalance.AllocateMessageQueueAveragely;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import quorate.interop.Clients;
import quorate.interop.Inbox;

/**
 * A producer and a consumer that leave a trace. Returns the id of a message that was sent after the last failover: the client
 * tries once to store a trace, so one from the middle of a failover may be missing.
 */
public final class Traces implements Program {
    private static final int LAST = 5;
    private static final long LAST_PAUSE_MS = 1_000;

    @Override
    public String run(Clients clients, Period period) throws Exception {
        String topic = clients.topic("traces");
        DefaultMQProducer producer = clients.configured(
            new DefaultMQProducer(clients.producerGroup("traces"), Clients.PRODUCER, true, null), "p_traces");
        producer.start();
        Inbox inbox = new Inbox();
        DefaultMQPushConsumer consumer = Clients.fromTheStart(clients.configured(
            new DefaultMQPushConsumer(
                clients.consumerGroup("traces"), Clients.CONSUMER, new AllocateMessageQueueAveragely(), true, null),
            "c_traces"));
        Set<String> sent = new TreeSet<>();
        int number = 0;
        do {
            String body = "message-" + number++;
            Patience.send(producer, Clients.message(topic, "tag", "key", body));
            sent.add(body);
            if (number == 1) {
                consumer.subscribe(topic, "*");
                consumer.registerMessageListener(Clients.into(inbox));
                consumer.start();
                inbox.await(sent, Clients.PATIENCE_S);
                period.ready();
            }
        } while (period.goesOn(100));
        // Clients send each trace once, so that some are lost with a leader.
        List<String> last = new ArrayList<>();
        for (int i = 0; i < LAST; i++) {
            last.add(Patience.send(producer, Clients.message(topic, "tag", "key", "last-" + i)).getMsgId());
            sent.add("last-" + i);
            Thread.sleep(LAST_PAUSE_MS);
        }
        inbox.await(sent, Clients.PATIENCE_S);
        // Both clients send what they still have.
        consumer.shutdown();
        producer.shutdown();
        return String.join(" ", last);
    }
}
