import java.nio.file.Files;
import java.nio.file.Path;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.MessageExt;

/** Writes an invoice for each order into the directory that is its argument. The client reads NAMESRV_ADDR. */
public class Billing {
    public static void main(String[] arguments) throws Exception {
        Path invoices = Files.createDirectories(Path.of(arguments[0]));
        DefaultMQPushConsumer consumer = new DefaultMQPushConsumer("billing");
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        consumer.subscribe("orders", "*");
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            try {
                for (MessageExt message : messages) {
                    // A repeated message writes the same file again, so the handler is idempotent.
                    Files.write(invoices.resolve(message.getMsgId()), message.getBody());
                }
                return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
            } catch (java.io.IOException error) {
                error.printStackTrace();
                return ConsumeConcurrentlyStatus.RECONSUME_LATER;
            }
        });
        consumer.start();
    }
}
