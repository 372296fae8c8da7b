import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.nio.charset.StandardCharsets;
import java.util.Arrays;
import java.util.Locale;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.atomic.AtomicBoolean;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.exception.MQBrokerException;
import org.apache.rocketmq.client.exception.MQClientException;
import org.apache.rocketmq.client.hook.SendMessageContext;
import org.apache.rocketmq.client.hook.SendMessageHook;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.client.producer.SendStatus;
import org.apache.rocketmq.client.producer.selector.SelectMessageQueueByHash;
import org.apache.rocketmq.common.MQVersion;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.remoting.exception.RemotingConnectException;
import org.apache.rocketmq.remoting.exception.RemotingTooMuchRequestException;

/**
 * Sends and receives orders with Apache's client as it is shipped. Arguments: name servers, topic, consumer group, consumers.
 *
 * <p>Each line of standard input is an order: "NUMBER BYTES KEY", or "NUMBER BYTES" if it has no sharding key. Each send result and
 * each received message is printed as one JSON line. The program exits at the end of its input.
 */
public final class Orders {
    private static final int NUMBER_DIGITS = 12;
    private static final long LOOK_MS = 100;
    /** Versions of the client have this constant in different packages. */
    private static final int SYSTEM_ERROR = 1;

    private final PrintStream output;
    private final String namesrv;
    private final String topic;
    private final String group;
    private final int consumers;
    private final AtomicBoolean areConsumersStarted = new AtomicBoolean();
    private final DefaultMQProducer producer;
    private volatile boolean isTopicThere;

    private Orders(PrintStream output, String[] words) {
        this.output = output;
        namesrv = words[0];
        topic = words[1];
        group = words[2];
        producer = new DefaultMQProducer(group + "-shop");
        consumers = Integer.parseInt(words[3]);
    }

    public static void main(String[] words) throws Exception {
        PrintStream output = System.out;
        System.setOut(System.err); // keep the output of libraries out of the JSON lines
        new Orders(output, words).run();
        Runtime.getRuntime().halt(0);
    }

    private void run() throws Exception {
        producer.setNamesrvAddr(namesrv);
        producer.getDefaultMQProducerImpl().registerSendMessageHook(new Attempts());
        producer.start();
        report("{\"line\":\"ready\",\"version\":\"%s\"}", MQVersion.getVersionDesc(MQVersion.CURRENT_VERSION));
        ExecutorService threads = Executors.newCachedThreadPool(Orders::thread);
        BufferedReader input = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.US_ASCII));
        for (String line = input.readLine(); line != null; line = input.readLine()) {
            String[] words = line.split(" ");
            threads.execute(() -> {
                send(new Order(topic, words[0], Integer.parseInt(words[1])), words.length > 2 ? words[2] : null);
                if (isTopicThere && areConsumersStarted.compareAndSet(false, true)) {
                    receive();
                }
            });
        }
    }

    /** Any error in the task, other than a failed send, ends the program. */
    private static Thread thread(Runnable work) {
        Thread thread = new Thread(work);
        thread.setUncaughtExceptionHandler((where, error) -> {
            error.printStackTrace();
            Runtime.getRuntime().halt(1);
        });
        return thread;
    }

    private void send(Order order, String key) {
        try {
            SendResult result = key == null ? producer.send(order) : producer.send(order, new SelectMessageQueueByHash(), key);
            if (result.getSendStatus() == SendStatus.SEND_OK) {
                report("{\"line\":\"sent\",\"message\":%d,\"outcome\":\"done\",\"queue\":%d,\"offset\":%d}",
                    order.number, result.getMessageQueue().getQueueId(), result.getQueueOffset());
                isTopicThere = true;
            } else {
                reportFailure(order, "unknown", result.getSendStatus().name());
            }
        } catch (Exception error) {
            reportFailure(order, order.mayBeStored == 0 ? "refused" : "unknown", error.getClass().getSimpleName());
        }
    }

    /** A consumer that starts before its topic exists would look for it only half a minute later. */
    private void receive() {
        try {
            while (!isTopicInRoutes()) {
                Thread.sleep(LOOK_MS);
            }
            for (int number = 0; number < consumers; number++) {
                startConsumer("clerk-" + number);
            }
        } catch (InterruptedException | MQClientException error) {
            throw new IllegalStateException("no consumer could be started", error);
        }
    }

    private boolean isTopicInRoutes() {
        try {
            return !producer.fetchPublishMessageQueues(topic).isEmpty();
        } catch (MQClientException error) {
            return false;
        }
    }

    private void startConsumer(String name) throws MQClientException {
        DefaultMQPushConsumer consumer = new DefaultMQPushConsumer(group);
        consumer.setNamesrvAddr(namesrv);
        consumer.setInstanceName(name);
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        consumer.subscribe(topic, "*");
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            // A redelivered message has its original topic's name, but the queue and offset of the retry topic.
            String from = context.getMessageQueue().getTopic();
            for (MessageExt message : messages) {
                report("{\"line\":\"received\",\"message\":%d,\"by\":\"%s\",\"topic\":\"%s\",\"queue\":%d,\"offset\":%d,\"times\":%d}",
                    Order.numberIn(message.getBody()), name, from, message.getQueueId(), message.getQueueOffset(),
                    message.getReconsumeTimes());
            }
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        consumer.start();
    }

    private void reportFailure(Order order, String outcome, String error) {
        report("{\"line\":\"sent\",\"message\":%d,\"outcome\":\"%s\",\"error\":\"%s\"}", order.number, outcome, error);
    }

    private void report(String format, Object... values) {
        byte[] line = (String.format(Locale.ROOT, format, values) + "\n").getBytes(StandardCharsets.UTF_8);
        synchronized (output) {
            output.write(line, 0, line.length);
            output.flush();
        }
    }

    /** A message that tracks whether a broker may have stored it. */
    private static final class Order extends Message {
        private static final long serialVersionUID = 1;

        final long number;
        /** The number of attempts with an unknown outcome. Only the sending thread updates it. */
        int mayBeStored;

        Order(String topic, String number, int bytes) {
            super(topic, body(number, bytes));
            this.number = Long.parseLong(number);
        }

        private static byte[] body(String number, int bytes) {
            byte[] body = new byte[bytes];
            Arrays.fill(body, (byte) '.');
            byte[] digits = String.format(Locale.ROOT, "%0" + NUMBER_DIGITS + "d", Long.parseLong(number)).getBytes(StandardCharsets.US_ASCII);
            System.arraycopy(digits, 0, body, 0, digits.length);
            return body;
        }

        static long numberIn(byte[] body) {
            return Long.parseLong(new String(body, 0, NUMBER_DIGITS, StandardCharsets.US_ASCII));
        }
    }

    /**
     * Observes every send attempt. The client retries internally and reports only the last attempt, which may be a connection
     * failure although an earlier attempt was stored.
     */
    private static final class Attempts implements SendMessageHook {
        @Override
        public String hookName() {
            return "attempts";
        }

        @Override
        public void sendMessageBefore(SendMessageContext attempt) {
            ((Order) attempt.getMessage()).mayBeStored++;
        }

        @Override
        public void sendMessageAfter(SendMessageContext attempt) {
            if (isNothingStored(attempt.getException())) {
                ((Order) attempt.getMessage()).mayBeStored--;
            }
        }

        private static boolean isNothingStored(Exception error) {
            if (error instanceof MQBrokerException) {
                // A broker also responds with this if it lost its leadership before the outcome was known.
                return ((MQBrokerException) error).getResponseCode() != SYSTEM_ERROR;
            }
            // Both are raised before anything is sent.
            return error instanceof RemotingConnectException || error instanceof RemotingTooMuchRequestException;
        }
    }
}
