package quorate.interop;

import java.util.zip.CRC32;
import org.apache.rocketmq.client.consumer.DefaultMQPullConsumer;
import org.apache.rocketmq.client.consumer.PullResult;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.common.message.MessageQueue;

/** Arguments: name server, topics. Prints "message TOPIC QUEUE OFFSET POSITION CRC" for each stored message. */
public final class ReadAll {
    @SuppressWarnings("deprecation")
    public static void main(String[] arguments) throws Exception {
        DefaultMQPullConsumer consumer = new DefaultMQPullConsumer("read-all");
        consumer.setNamesrvAddr(arguments[0]);
        consumer.start();
        for (int at = 1; at < arguments.length; at++) {
            for (MessageQueue queue : consumer.fetchSubscribeMessageQueues(arguments[at])) {
                long offset = consumer.minOffset(queue);
                while (offset < consumer.maxOffset(queue)) {
                    PullResult result = consumer.pull(queue, "*", offset, 32);
                    for (MessageExt each : result.getMsgFoundList()) {
                        CRC32 crc = new CRC32();
                        crc.update(each.getBody());
                        System.out.printf("message %s %d %d %d %d%n", queue.getTopic(), queue.getQueueId(),
                            each.getQueueOffset(), each.getCommitLogOffset(), crc.getValue());
                    }
                    offset = result.getNextBeginOffset();
                }
            }
        }
        consumer.shutdown();
    }
}
