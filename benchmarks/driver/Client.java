import java.util.function.BooleanSupplier;
import java.util.function.Consumer;
import java.util.function.IntConsumer;

/** What the loads need from the published client of one system. */
interface Client {
    int PARTITIONS = 8;

    /** One connection. */
    interface Producer extends AutoCloseable {
        void send(byte[] body) throws Exception;

        /** Calls {@code done} with null once the message is acknowledged, and otherwise with the error. */
        void sendAsync(byte[] body, Consumer<Throwable> done) throws Exception;
    }

    /** Creates a topic with three replicas, unless the caller has done so. */
    default void create(String topic) throws Exception {}

    default void delete(String topic) throws Exception {}

    Producer producer(String topic) throws Exception;

    /** Passes the body of each message of the topic to {@code received}, until the result is closed. */
    AutoCloseable subscribe(String topic, Consumer<byte[]> received) throws Exception;

    /** Reads the topic from start to end again and again while {@code running} holds, and reports the counts. */
    void reread(String topic, BooleanSupplier running, IntConsumer read) throws Exception;
}
