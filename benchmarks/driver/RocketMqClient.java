import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.BooleanSupplier;
import java.util.function.Consumer;
import java.util.function.IntConsumer;
import org.apache.rocketmq.client.ClientConfig;
import org.apache.rocketmq.client.consumer.DefaultMQPullConsumer;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.client.producer.SendCallback;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.client.producer.SendStatus;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.Message;

/** RocketMQ's classic client, for Quorate and for Apache's brokers. */
record RocketMqClient(String namesrv) implements Client {
    private static final int PULL_MESSAGES = 1024;
    private static final AtomicInteger INSTANCES = new AtomicInteger();

    /** Clients with the same instance name would share one connection. */
    private <T extends ClientConfig> T separate(T client) {
        client.setNamesrvAddr(namesrv);
        client.setInstanceName("driver" + INSTANCES.incrementAndGet());
        return client;
    }

    private static Exception failureOf(SendResult result) {
        return result.getSendStatus() == SendStatus.SEND_OK ? null : new Exception(result.getSendStatus().name());
    }

    @Override
    public Producer producer(String topic) throws Exception {
        var producer = separate(new DefaultMQProducer("driver"));
        producer.start();
        return new Producer() {
            @Override
            public void send(byte[] body) throws Exception {
                var failure = failureOf(producer.send(new Message(topic, body)));
                if (failure != null) throw failure;
            }

            @Override
            public void sendAsync(byte[] body, Consumer<Throwable> done) throws Exception {
                producer.send(new Message(topic, body), new SendCallback() {
                    @Override
                    public void onSuccess(SendResult result) {
                        done.accept(failureOf(result));
                    }

                    @Override
                    public void onException(Throwable error) {
                        done.accept(error);
                    }
                });
            }

            @Override
            public void close() {
                producer.shutdown();
            }
        };
    }

    @Override
    public AutoCloseable subscribe(String topic, Consumer<byte[]> received) throws Exception {
        var consumer = separate(new DefaultMQPushConsumer(topic));
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        // Like the other clients, it then hands over what has arrived together, in one thread.
        consumer.setConsumeMessageBatchMaxSize(consumer.getPullBatchSize());
        consumer.setConsumeThreadMin(1);
        consumer.subscribe(topic, "*");
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            messages.forEach(message -> received.accept(message.getBody()));
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        consumer.start();
        return consumer::shutdown;
    }

    @Override
    @SuppressWarnings("deprecation") // Its successor pauses at every seek.
    public void reread(String topic, BooleanSupplier running, IntConsumer read) throws Exception {
        var consumer = separate(new DefaultMQPullConsumer("reader" + INSTANCES.incrementAndGet()));
        consumer.start();
        try {
            while (running.getAsBoolean()) {
                for (var queue : consumer.fetchSubscribeMessageQueues(topic)) {
                    long offset = 0, end = consumer.maxOffset(queue);
                    while (offset < end && running.getAsBoolean()) {
                        var result = consumer.pull(queue, "*", offset, PULL_MESSAGES);
                        if (result.getMsgFoundList() != null) read.accept(result.getMsgFoundList().size());
                        offset = result.getNextBeginOffset();
                    }
                }
            }
        } finally {
            consumer.shutdown();
        }
    }
}
