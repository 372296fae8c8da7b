import io.nats.client.Connection;
import io.nats.client.ConsumeOptions;
import io.nats.client.Nats;
import io.nats.client.api.OrderedConsumerConfiguration;
import io.nats.client.api.StorageType;
import io.nats.client.api.StreamConfiguration;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.BooleanSupplier;
import java.util.function.Consumer;
import java.util.function.IntConsumer;

/** NATS JetStream. A topic is a stream, and the server named n0 is the first of the addresses. */
record NatsClient(String addresses) implements Client {
    private static final ConsumeOptions BATCHES = ConsumeOptions.builder().batchSize(1024).build();

    private Connection connect(int server) throws Exception {
        return Nats.connect("nats://" + addresses.split(",")[server]);
    }

    /** Another server would have to forward each message. */
    private Connection connectToLeader(String topic) throws Exception {
        try (var any = connect(0)) {
            var leader = any.jetStreamManagement().getStreamInfo(topic).getClusterInfo().getLeader();
            return connect(Integer.parseInt(leader.substring(1)));
        }
    }

    @Override
    public void create(String topic) throws Exception {
        try (var connection = connect(0)) {
            var stream = StreamConfiguration.builder().name(topic).subjects(topic + ".*");
            connection.jetStreamManagement().addStream(stream.storageType(StorageType.File).replicas(3).build());
        }
    }

    @Override
    public void delete(String topic) throws Exception {
        try (var connection = connect(0)) {
            connection.jetStreamManagement().deleteStream(topic);
        }
    }

    @Override
    public Producer producer(String topic) throws Exception {
        var connection = connectToLeader(topic);
        var stream = connection.jetStream();
        var sent = new AtomicInteger();
        return new Producer() {
            private String subject() {
                return topic + "." + sent.getAndIncrement() % PARTITIONS;
            }

            @Override
            public void send(byte[] body) throws Exception {
                stream.publish(subject(), body);
            }

            @Override
            public void sendAsync(byte[] body, Consumer<Throwable> done) {
                stream.publishAsync(subject(), body).whenComplete((ack, error) -> done.accept(error));
            }

            @Override
            public void close() throws InterruptedException {
                connection.close();
            }
        };
    }

    @Override
    public AutoCloseable subscribe(String topic, Consumer<byte[]> received) throws Exception {
        var connection = connectToLeader(topic);
        var consumer = connection.getStreamContext(topic).createOrderedConsumer(new OrderedConsumerConfiguration());
        consumer.consume(BATCHES, message -> received.accept(message.getData()));
        return connection;
    }

    @Override
    public void reread(String topic, BooleanSupplier running, IntConsumer read) throws Exception {
        try (var connection = connectToLeader(topic)) {
            var stream = connection.getStreamContext(topic);
            int stored = (int) stream.getStreamInfo().getStreamState().getMsgCount();
            while (running.getAsBoolean()) {
                var left = new CountDownLatch(stored);
                var consumer = stream.createOrderedConsumer(new OrderedConsumerConfiguration());
                try (var reading = consumer.consume(BATCHES, message -> {
                    read.accept(1);
                    left.countDown();
                })) {
                    while (running.getAsBoolean() && !left.await(100, TimeUnit.MILLISECONDS)) {}
                }
            }
        }
    }
}
