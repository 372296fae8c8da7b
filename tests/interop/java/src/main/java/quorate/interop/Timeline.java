package quorate.interop;

import java.nio.charset.StandardCharsets;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.client.producer.SendStatus;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageExt;

/**
 * Runs a stock producer and a stock push consumer with their default settings, until the process is killed. Arguments: name
 * server, topic. Prints "sent", "failed" or "received" for each message, followed by its number and the time in milliseconds.
 */
public final class Timeline {
    private static final long PAUSE_MS = 10;

    private Timeline() {
    }

    public static void main(String[] args) throws Exception {
        String topic = args[1];
        DefaultMQPushConsumer consumer = Clients.fromTheStart(new DefaultMQPushConsumer("C_" + topic));
        consumer.setNamesrvAddr(args[0]);
        consumer.subscribe(topic, "*");
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            for (MessageExt message : messages) {
                print("received", new String(message.getBody(), StandardCharsets.UTF_8), "");
            }
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        consumer.start();
        DefaultMQProducer producer = new DefaultMQProducer("P_" + topic);
        producer.setNamesrvAddr(args[0]);
        producer.start();
        for (long number = 0;; number++) {
            String body = Long.toString(number);
            try {
                SendStatus status = producer.send(new Message(topic, body.getBytes(StandardCharsets.UTF_8))).getSendStatus();
                print(status == SendStatus.SEND_OK ? "sent" : "failed", body, status.name());
            } catch (Exception error) {
                print("failed", body, (error + " " + error.getCause()).replace('\n', ' '));
            }
            Thread.sleep(PAUSE_MS);
        }
    }

    private static void print(String event, String number, String detail) {
        System.out.println(event + " " + number + " " + System.currentTimeMillis() + " " + detail);
    }
}
