import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.BooleanSupplier;
import java.util.function.Consumer;
import java.util.function.IntConsumer;
import java.util.stream.IntStream;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;
import org.apache.kafka.common.serialization.ByteArraySerializer;

/** Kafka, with the client's defaults of acks=all and idempotence. */
record KafkaClient(String addresses) implements Client {
    private static final Duration POLL = Duration.ofMillis(100);

    private Admin admin() {
        return Admin.create(Map.of("bootstrap.servers", addresses));
    }

    private KafkaConsumer<byte[], byte[]> consumer(String topic) {
        Map<String, Object> settings = Map.of("bootstrap.servers", addresses, "auto.offset.reset", "earliest");
        var consumer = new KafkaConsumer<>(settings, new ByteArrayDeserializer(), new ByteArrayDeserializer());
        consumer.assign(IntStream.range(0, PARTITIONS).mapToObj(number -> new TopicPartition(topic, number)).toList());
        return consumer;
    }

    @Override
    public void create(String topic) throws Exception {
        try (var admin = admin()) {
            var created = new NewTopic(topic, PARTITIONS, (short) 3).configs(Map.of("file.delete.delay.ms", "0"));
            admin.createTopics(List.of(created)).all().get();
        }
        // Wait until every partition's leader serves. If it rejects a producer's first batch and accepts the second,
        // the first stays out of sequence, and the producer retries it for two minutes.
        try (var consumer = consumer(topic)) {
            consumer.endOffsets(consumer.assignment());
        }
    }

    @Override
    public void delete(String topic) throws Exception {
        try (var admin = admin()) {
            admin.deleteTopics(List.of(topic)).all().get();
        }
    }

    @Override
    public Producer producer(String topic) {
        // The default of 5 ms would be added to every send that is alone.
        Map<String, Object> settings = Map.of("bootstrap.servers", addresses, "linger.ms", 0);
        var producer = new KafkaProducer<>(settings, new ByteArraySerializer(), new ByteArraySerializer());
        return new Producer() {
            @Override
            public void send(byte[] body) throws Exception {
                producer.send(new ProducerRecord<>(topic, body)).get();
            }

            @Override
            public void sendAsync(byte[] body, Consumer<Throwable> done) {
                producer.send(new ProducerRecord<>(topic, body), (metadata, error) -> done.accept(error));
            }

            @Override
            public void close() {
                producer.close();
            }
        };
    }

    @Override
    public AutoCloseable subscribe(String topic, Consumer<byte[]> received) {
        var running = new AtomicBoolean(true);
        var thread = new Thread(() -> {
            try (var consumer = consumer(topic)) {
                while (running.get()) consumer.poll(POLL).forEach(record -> received.accept(record.value()));
            }
        });
        thread.start();
        return () -> {
            running.set(false);
            thread.join();
        };
    }

    @Override
    public void reread(String topic, BooleanSupplier running, IntConsumer read) {
        try (var consumer = consumer(topic)) {
            var ends = consumer.endOffsets(consumer.assignment());
            while (running.getAsBoolean()) {
                var records = consumer.poll(POLL);
                read.accept(records.count());
                for (var partition : records.partitions()) {
                    if (consumer.position(partition) >= ends.get(partition)) consumer.seek(partition, 0);
                }
            }
        }
    }
}
