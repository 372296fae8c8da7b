package quorate.interop;

import java.nio.charset.StandardCharsets;
import org.apache.rocketmq.acl.common.AclClientRPCHook;
import org.apache.rocketmq.acl.common.SessionCredentials;
import org.apache.rocketmq.client.ClientConfig;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.consumer.rebalance.AllocateMessageQueueAveragely;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.remoting.RPCHook;
import org.apache.rocketmq.remoting.exception.RemotingException;

/** Stock clients of one cluster. What they are called includes a word that nobody else uses. */
public final class Clients {
    /** How long a program waits for what has to come. */
    public static final long PATIENCE_S = 60;
    /** The hooks that sign the requests of each role. They are {@code null} if the environment has no keys. */
    public static final RPCHook PRODUCER = hook("INTEROP_PRODUCER");
    public static final RPCHook CONSUMER = hook("INTEROP_CONSUMER");
    public static final RPCHook OPERATOR = hook("INTEROP_OPERATOR");

    private final String namesrv;
    private final String suffix;

    public Clients(String namesrv, String suffix) {
        this.namesrv = namesrv;
        this.suffix = suffix;
    }

    /** Returns the stock ACL hook for an environment variable of the form ACCESS_KEY:SECRET_KEY. */
    private static RPCHook hook(String variable) {
        String keys = System.getenv(variable);
        if (keys == null) {
            return null;
        }
        String[] parts = keys.split(":", 2);
        return new AclClientRPCHook(new SessionCredentials(parts[0], parts[1]));
    }

    public String namesrv() {
        return namesrv;
    }

    public String suffix() {
        return suffix;
    }

    public String topic(String name) {
        return "Java_" + name + "_" + suffix;
    }

    public String producerGroup(String name) {
        return "P_java_" + name + "_" + suffix;
    }

    public String consumerGroup(String name) {
        return "C_java_" + name + "_" + suffix;
    }

    /** Lets the client see a new leader or topic within a second; with its own settings it takes half a minute. */
    public <T extends ClientConfig> T configured(T client, String instance) {
        client.setNamesrvAddr(namesrv);
        client.setInstanceName(instance + "_" + suffix);
        client.setPollNameServerInterval(1_000);
        client.setHeartbeatBrokerInterval(2_000);
        return client;
    }

    public DefaultMQProducer producer(String name) throws Exception {
        DefaultMQProducer producer = configured(new DefaultMQProducer(producerGroup(name), PRODUCER), "p_" + name);
        producer.setSendMsgTimeout(10_000);
        producer.start();
        return producer;
    }

    /**
     * Waits for the first answer. The first request of a process loads the client's classes, and on a busy machine that takes
     * longer than the 3 s after which the client's own look for routes closes the connection, with all requests on it.
     */
    public void warmUp() throws Exception {
        long end = System.currentTimeMillis() + PATIENCE_S * 1_000;
        DefaultMQProducer producer = producer("warm_up");
        try {
            while (true) {
                try {
                    producer.getDefaultMQProducerImpl().getmQClientFactory().getMQClientAPIImpl()
                        .getTopicRouteInfoFromNameServer("TBW102", 3_000);
                    return;
                } catch (RemotingException error) {
                    if (System.currentTimeMillis() > end) {
                        throw error;
                    }
                }
            }
        } finally {
            producer.shutdown();
        }
    }

    public DefaultMQPushConsumer consumer(String name, String topic, String filter) throws Exception {
        DefaultMQPushConsumer consumer = consumer(name);
        consumer.subscribe(topic, filter);
        return consumer;
    }

    /** A consumer that has no topic yet. */
    public DefaultMQPushConsumer consumer(String name) {
        return fromTheStart(configured(
            new DefaultMQPushConsumer(consumerGroup(name), CONSUMER, new AllocateMessageQueueAveragely()), "c_" + name));
    }

    public static DefaultMQPushConsumer fromTheStart(DefaultMQPushConsumer consumer) {
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        consumer.setConsumeThreadMin(2);
        consumer.setConsumeThreadMax(4);
        return consumer;
    }

    public static Message message(String topic, String tag, String keys, String body) {
        return new Message(topic, tag, keys, body.getBytes(StandardCharsets.UTF_8));
    }

    public static MessageListenerConcurrently into(Inbox inbox) {
        return (messages, context) -> {
            inbox.add(messages);
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        };
    }
}
