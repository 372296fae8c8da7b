package quorate.interop.failover;

import java.util.List;
import java.util.Set;
import java.util.TreeSet;
import org.apache.rocketmq.client.consumer.DefaultLitePullConsumer;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.MessageSelector;
import org.apache.rocketmq.client.exception.MQClientException;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.Message;
import quorate.interop.Clients;
import quorate.interop.Inbox;

/** Consumers with SQL92 filters, one pushed to and one that pulls. Returns what the broker says to a wrong expression. */
public final class Filtered implements Program {
    private static final String WANTED = "number BETWEEN 3 AND 5 AND shop IN ('north', 'south') AND missing IS NULL";

    @Override
    public String run(Clients clients, Period period) throws Exception {
        String topic = clients.topic("filtered");
        DefaultMQProducer producer = clients.producer("filtered");
        Patience.send(producer, message(topic, "0-east-first"));
        String refusal = refusalOfWrongExpression(clients, topic);
        Inbox pushed = new Inbox();
        Inbox pulled = new Inbox();
        DefaultMQPushConsumer push = clients.consumer("pushed");
        push.subscribe(topic, MessageSelector.bySql(WANTED));
        push.registerMessageListener(Clients.into(pushed));
        push.start();
        DefaultLitePullConsumer pull =
            clients.configured(new DefaultLitePullConsumer(clients.consumerGroup("pulled"), Clients.CONSUMER), "c_pulled");
        pull.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        pull.subscribe(topic, MessageSelector.bySql(WANTED));
        pull.start();
        Thread puller = new Thread(() -> {
            while (true) {
                pulled.add(pull.poll(200));
            }
        });
        puller.setDaemon(true);
        puller.start();

        Set<String> wanted = new TreeSet<>();
        int sent = 0;
        while (period.goesOn(20)) {
            String body = sent % 10 + "-" + (sent % 3 == 0 ? "east" : "north") + "-" + sent;
            Patience.send(producer, message(topic, body));
            if (matches(body)) {
                wanted.add(body);
            }
            sent++;
            if (!pushed.bodies().isEmpty() && !pulled.bodies().isEmpty()) {
                period.ready();
            }
        }
        for (Inbox inbox : List.of(pushed, pulled)) {
            inbox.await(wanted, Clients.PATIENCE_S);
            for (String body : inbox.bodies()) {
                Patience.check(matches(body), "not filtered: " + body);
            }
        }
        return "wanted " + wanted.size() + " of " + sent + "; refused: " + refusal;
    }

    private static Message message(String topic, String body) {
        Message message = Clients.message(topic, "", "", body);
        message.putUserProperty("number", body.split("-")[0]);
        message.putUserProperty("shop", body.split("-")[1]);
        return message;
    }

    private static boolean matches(String body) {
        char number = body.charAt(0);
        return number >= '3' && number <= '5' && body.contains("north");
    }

    /** What a consumer says that starts with a wrong expression. */
    private static String refusalOfWrongExpression(Clients clients, String topic) throws Exception {
        DefaultMQPushConsumer consumer = clients.consumer("wrong");
        consumer.subscribe(topic, MessageSelector.bySql("number > 'three'"));
        consumer.registerMessageListener(Clients.into(new Inbox()));
        try {
            consumer.start();
        } catch (MQClientException error) {
            return error.getResponseCode() + " " + error.getErrorMessage();
        } finally {
            consumer.shutdown();
        }
        throw new IllegalStateException("a wrong expression was accepted");
    }
}
