package quorate.interop;

import java.io.IOException;
import java.nio.charset.StandardCharsets;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.consumer.rebalance.AllocateMessageQueueAveragely;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.client.producer.SendStatus;
import org.apache.rocketmq.common.message.Message;

/**
 * A stock producer and push consumer with default timeouts and retries, which run until stdin is closed. Both sign with
 * the producer's keys.
 *
 * <p>Arguments: name servers, topic, consumer group, and a prefix for the bodies. Without a prefix, it only consumes. It
 * prints a line for each event: "sent BODY", "received BODY", "failed ERROR", and "waiting ERROR" for a failure before
 * the first acknowledgement, when a busy machine is still loading the client's classes.
 */
public final class Application {
    private static final long PAUSE_MS = 50;
    private static volatile boolean stopping;

    private Application() {
    }

    public static void main(String[] args) throws Exception {
        DefaultMQPushConsumer consumer = Clients.fromTheStart(
            new DefaultMQPushConsumer(args[2], Clients.PRODUCER, new AllocateMessageQueueAveragely()));
        consumer.setNamesrvAddr(args[0]);
        consumer.subscribe(args[1], "*");
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            messages.forEach(message -> System.out.println("received " + Inbox.body(message)));
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        Thread watcher = new Thread(Application::awaitEndOfInput);
        watcher.setDaemon(true);
        watcher.start();
        if (args.length > 3) {
            DefaultMQProducer producer = new DefaultMQProducer("P_" + args[2], Clients.PRODUCER);
            producer.setNamesrvAddr(args[0]);
            producer.start();
            int number = 0;
            while (!stopping && !send(producer, args[1], args[3] + "-" + number++, "waiting")) {
                Thread.sleep(PAUSE_MS);
            }
            consumer.start();
            while (!stopping) {
                send(producer, args[1], args[3] + "-" + number++, "failed");
                Thread.sleep(PAUSE_MS);
            }
            producer.shutdown();
        } else {
            consumer.start();
            watcher.join();
        }
        consumer.shutdown();
        System.exit(0);
    }

    private static void awaitEndOfInput() {
        try {
            System.in.readAllBytes();
        } catch (IOException error) {
            error.printStackTrace();
        }
        stopping = true;
    }

    private static boolean send(DefaultMQProducer producer, String topic, String body, String failure) {
        try {
            SendStatus status = producer.send(new Message(topic, body.getBytes(StandardCharsets.UTF_8))).getSendStatus();
            System.out.println(status == SendStatus.SEND_OK ? "sent " + body : failure + " " + status);
            return status == SendStatus.SEND_OK;
        } catch (Exception error) {
            System.out.println(failure + " " + (error + ", caused by " + error.getCause()).replace('\n', ' '));
            return false;
        }
    }
}
