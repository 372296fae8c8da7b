import java.nio.ByteBuffer;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Queue;
import java.util.Random;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.atomic.LongAdder;
import java.util.concurrent.locks.LockSupport;
import java.util.function.Consumer;
import java.util.stream.Collectors;
import org.HdrHistogram.ConcurrentHistogram;

/** One load on one topic. The same code drives every system. */
final class Load {
    private static final byte[] BODY = new byte[1024];
    private static final int STORED = 200_000;
    private static final int UNACKNOWLEDGED_MAX = 4096;
    private static final int WAIT_S = 120;

    static {
        new Random(1).nextBytes(BODY);
    }

    private interface Job {
        void run() throws Exception;
    }

    private final Client client;
    private final String topic;
    private final List<Thread> threads = new ArrayList<>();
    private final Queue<AutoCloseable> opened = new ConcurrentLinkedQueue<>();
    private final LongAdder messages = new LongAdder();
    private final Map<String, Integer> errors = new ConcurrentHashMap<>();
    private final ConcurrentHistogram micros = new ConcurrentHistogram(TimeUnit.MINUTES.toMicros(10), 3);
    /** The messages of a fixed rate that were due within the measurement, and have not arrived. */
    private final AtomicLong missing = new AtomicLong();
    private volatile boolean running = true;
    private volatile long begin = Long.MAX_VALUE;
    private volatile long end = Long.MAX_VALUE;

    Load(Client client, String topic) {
        this.client = client;
        this.topic = topic;
    }

    /** Each connection keeps {@code window} asynchronous sends in flight. */
    void sendAsync(int connections, int window) throws Exception {
        for (int number = 0; number < connections; number++) {
            var producer = producer();
            var room = new Semaphore(window);
            repeat(() -> {
                room.acquire();
                send(producer, BODY, error -> {
                    finish(error, 1);
                    room.release();
                });
            });
        }
    }

    /** Each connection is shared by {@code senders} threads, which wait for the acknowledgement of each send. */
    void sendSync(int connections, int senders) throws Exception {
        for (int number = 0; number < connections; number++) {
            var producer = producer();
            for (int sender = 0; sender < senders; sender++) {
                repeat(() -> {
                    long sent = System.nanoTime();
                    producer.send(BODY);
                    recordSince(sent);
                });
            }
        }
    }

    /** Each reader rereads messages that were stored just before. */
    void read(int readers) throws Exception {
        var producer = producer();
        var room = new Semaphore(256);
        for (int number = 0; number < STORED; number++) {
            room.acquire();
            send(producer, BODY, error -> room.release());
        }
        room.acquire(256);
        for (int number = 0; number < readers; number++) {
            repeat(() -> client.reread(topic, () -> running, count -> finish(null, count)));
        }
    }

    /** Latency runs from the time at which a send was due, so a stall counts against every message that it delays. */
    void endToEnd(int rate) throws Exception {
        var producer = producer();
        var subscribed = new CountDownLatch(1);
        opened.add(client.subscribe(topic, body -> {
            subscribed.countDown();
            long due = ByteBuffer.wrap(body).getLong();
            if (recordSince(due)) missing.decrementAndGet();
        }));
        producer.send(stamped(Long.MIN_VALUE));
        if (!subscribed.await(WAIT_S, TimeUnit.SECONDS)) throw new Exception("the consumer has received nothing");
        var room = new Semaphore(UNACKNOWLEDGED_MAX);
        start(() -> {
            for (long due = System.nanoTime(); due < end; due += TimeUnit.SECONDS.toNanos(1) / rate) {
                for (long wait; (wait = due - System.nanoTime()) > 0; ) LockSupport.parkNanos(wait);
                room.acquire();
                if (isMeasured(due)) missing.incrementAndGet();
                send(producer, stamped(due), error -> {
                    finish(error, 0);
                    room.release();
                });
            }
        });
    }

    /** Measures for this long, and returns at the end of that time. */
    void measure(double seconds) throws InterruptedException {
        begin = System.nanoTime();
        end = begin + (long) (seconds * 1e9);
        TimeUnit.NANOSECONDS.sleep(end - System.nanoTime());
    }

    /** Ends the load, waits up to {@code drainSeconds} for late messages, and returns the result as JSON. */
    String stop(double drainSeconds) throws Exception {
        running = false;
        long deadline = System.nanoTime() + (long) (drainSeconds * 1e9);
        for (var thread : threads) TimeUnit.NANOSECONDS.timedJoin(thread, deadline - System.nanoTime());
        if (threads.stream().anyMatch(Thread::isAlive)) errors.put("the load could not keep up", 1);
        while (missing.get() > 0 && System.nanoTime() < deadline) Thread.sleep(10);
        if (missing.get() > 0) errors.put("did not arrive", (int) missing.get());
        var result = String.format(
                "{\"messages\": %d, \"p50_ms\": %s, \"p99_ms\": %s, \"p999_ms\": %s, \"errors\": {%s}}",
                messages.sum(), millisAt(50), millisAt(99), millisAt(99.9),
                errors.entrySet().stream()
                        .map(error -> "\"" + error.getKey() + "\": " + error.getValue())
                        .collect(Collectors.joining(", ")));
        threads.forEach(Thread::interrupt);
        threads.clear();
        opened.forEach(each -> start(each::close)); // RocketMQ's client takes most of a second for each.
        for (var thread : threads) thread.join();
        return result;
    }

    private Client.Producer producer() throws Exception {
        var producer = client.producer(topic);
        opened.add(producer);
        return producer;
    }

    private static byte[] stamped(long time) {
        return ByteBuffer.wrap(BODY.clone()).putLong(time).array();
    }

    private static void send(Client.Producer producer, byte[] body, Consumer<Throwable> done) {
        try {
            producer.sendAsync(body, done);
        } catch (Exception error) {
            done.accept(error);
        }
    }

    private boolean isMeasured(long time) {
        return begin <= time && time < end;
    }

    private boolean recordSince(long time) {
        if (!isMeasured(time)) return false;
        messages.increment();
        micros.recordValue((System.nanoTime() - time) / 1000);
        return true;
    }

    private void finish(Throwable error, int count) {
        if (!isMeasured(System.nanoTime())) return;
        if (error == null) messages.add(count);
        else errors.merge(error.getClass().getSimpleName(), 1, Integer::sum);
    }

    private double millisAt(double percent) {
        return micros.getValueAtPercentile(percent) / 1000.0;
    }

    private void repeat(Job job) {
        start(() -> {
            while (running) attempt(job);
        });
    }

    private void start(Job job) {
        var thread = new Thread(() -> attempt(job));
        threads.add(thread);
        thread.start();
    }

    private void attempt(Job job) {
        try {
            job.run();
        } catch (Exception error) {
            finish(error, 0);
        }
    }
}
