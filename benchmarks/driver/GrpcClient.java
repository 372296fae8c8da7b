import java.io.IOException;
import java.util.function.BooleanSupplier;
import java.util.function.Consumer;
import java.util.function.IntConsumer;
import org.apache.rocketmq.client.apis.ClientConfiguration;
import org.apache.rocketmq.client.apis.ClientServiceProvider;
import org.apache.rocketmq.client.apis.message.Message;

/** The producer of RocketMQ's gRPC client, without TLS. */
record GrpcClient(String endpoint) implements Client {
    @Override
    public Producer producer(String topic) throws Exception {
        var provider = ClientServiceProvider.loadService();
        var configuration = ClientConfiguration.newBuilder().setEndpoints(endpoint).enableSsl(false).build();
        var producer = provider.newProducerBuilder().setClientConfiguration(configuration).setTopics(topic).build();
        return new Producer() {
            private Message message(byte[] body) {
                return provider.newMessageBuilder().setTopic(topic).setBody(body).build();
            }

            @Override
            public void send(byte[] body) throws Exception {
                producer.send(message(body));
            }

            @Override
            public void sendAsync(byte[] body, Consumer<Throwable> done) {
                producer.sendAsync(message(body)).whenComplete((receipt, error) -> done.accept(error));
            }

            @Override
            public void close() throws IOException {
                producer.close();
            }
        };
    }

    @Override
    public AutoCloseable subscribe(String topic, Consumer<byte[]> received) {
        throw new UnsupportedOperationException("only sends are measured over gRPC");
    }

    @Override
    public void reread(String topic, BooleanSupplier running, IntConsumer read) {
        throw new UnsupportedOperationException("only sends are measured over gRPC");
    }
}
