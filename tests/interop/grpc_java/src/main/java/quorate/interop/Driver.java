package quorate.interop;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.gson.Gson;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.atomic.AtomicInteger;
import org.apache.rocketmq.client.apis.*;
import org.apache.rocketmq.client.apis.consumer.*;
import org.apache.rocketmq.client.apis.message.*;
import org.apache.rocketmq.client.apis.producer.*;

/** Calls the stock gRPC client for each JSON command on standard input. The README describes the commands. */
public final class Driver {
    static final class Command {
        int id, ref, count, seconds;
        String op, client, endpoint, access_key, secret_key, topic, group, filter, mode, handle, result;
        String namespace, body, tag, message_group;
        boolean sql;
        String[] keys;
        Map<String, String> properties;
        Long due_ms;
        Integer priority;
    }

    static final Gson GSON = new Gson();
    static final PrintStream OUT = new PrintStream(System.out, true, UTF_8);
    static final ClientServiceProvider PROVIDER = ClientServiceProvider.loadService();
    static final Map<String, AutoCloseable> CLIENTS = new ConcurrentHashMap<>();
    /** Messages, transactions and waiting callbacks, which commands name by number. */
    static final Map<Integer, Object> REFS = new ConcurrentHashMap<>();
    static final AtomicInteger LAST_REF = new AtomicInteger();

    public static void main(String[] arguments) throws Exception {
        ExecutorService threads = Executors.newCachedThreadPool();
        BufferedReader input = new BufferedReader(new InputStreamReader(System.in, UTF_8));
        for (String line; (line = input.readLine()) != null; ) {
            Command command = GSON.fromJson(line, Command.class);
            threads.execute(() -> respond(command));
        }
        Runtime.getRuntime().halt(0);
    }

    static void respond(Command command) {
        try {
            OUT.println(GSON.toJson(Map.of("id", command.id, "result", run(command))));
        } catch (Throwable error) {
            StringBuilder text = new StringBuilder();
            for (Throwable cause = error; cause != null; cause = cause.getCause()) text.append(cause).append("; ");
            OUT.println(GSON.toJson(Map.of("id", command.id, "error", text.toString())));
        }
    }

    @SuppressWarnings("unchecked")
    static Object run(Command c) throws Exception {
        AutoCloseable client = CLIENTS.get(c.client);
        switch (c.op) {
            case "producer":
                CLIENTS.put(c.client, PROVIDER.newProducerBuilder().setClientConfiguration(configuration(c))
                    .setTopics(c.topic).setTransactionChecker(view -> TransactionResolution.valueOf(ask(c, view)))
                    .build());
                break;
            case "simple":
                CLIENTS.put(c.client, PROVIDER.newSimpleConsumerBuilder().setClientConfiguration(configuration(c))
                    .setConsumerGroup(c.group).setSubscriptionExpressions(subscription(c))
                    .setAwaitDuration(Duration.ofSeconds(c.seconds)).build());
                break;
            case "push":
                CLIENTS.put(c.client, PROVIDER.newPushConsumerBuilder().setClientConfiguration(configuration(c))
                    .setConsumerGroup(c.group).setSubscriptionExpressions(subscription(c))
                    .setMessageListener(view -> ask(c, view).equals("SUCCESS") ? ConsumeResult.SUCCESS : ConsumeResult.FAILURE)
                    .build());
                break;
            case "send":
                return send((Producer) client, c);
            case "commit":
                ((Transaction) REFS.get(c.ref)).commit();
                break;
            case "rollback":
                ((Transaction) REFS.get(c.ref)).rollback();
                break;
            case "recall": // Version 5.0.7 lacks recalls and priorities, hence the reflection.
                Producer.class.getMethod("recallMessage", String.class, String.class).invoke(client, c.topic, c.handle);
                break;
            case "receive":
                List<Object> messages = new ArrayList<>();
                for (MessageView view : ((SimpleConsumer) client).receive(c.count, Duration.ofSeconds(c.seconds))) {
                    messages.add(describe(view, keep(view)));
                }
                return messages;
            case "ack":
                ((SimpleConsumer) client).ack((MessageView) REFS.get(c.ref));
                break;
            case "change":
                ((SimpleConsumer) client).changeInvisibleDuration((MessageView) REFS.get(c.ref), Duration.ofSeconds(c.seconds));
                break;
            case "return":
                ((CompletableFuture<String>) REFS.remove(c.ref)).complete(c.result);
                break;
            case "close":
                client.close();
                break;
            default:
                throw new IllegalArgumentException(c.op);
        }
        return true;
    }

    static ClientConfiguration configuration(Command c) {
        ClientConfigurationBuilder builder = ClientConfiguration.newBuilder().setEndpoints(c.endpoint);
        if (c.access_key != null) builder.setCredentialProvider(new StaticSessionCredentialsProvider(c.access_key, c.secret_key));
        if (!c.namespace.isEmpty()) builder.setNamespace(c.namespace);
        return builder.build();
    }

    static Map<String, FilterExpression> subscription(Command c) {
        return Map.of(c.topic, new FilterExpression(c.filter, c.sql ? FilterExpressionType.SQL92 : FilterExpressionType.TAG));
    }

    static Object send(Producer producer, Command c) throws Exception {
        MessageBuilder builder = PROVIDER.newMessageBuilder().setTopic(c.topic).setBody(c.body.getBytes(UTF_8));
        if (c.tag != null) builder.setTag(c.tag);
        if (c.keys != null) builder.setKeys(c.keys);
        if (c.properties != null) c.properties.forEach(builder::addProperty);
        if (c.message_group != null) builder.setMessageGroup(c.message_group);
        if (c.due_ms != null) builder.setDeliveryTimestamp(c.due_ms);
        if (c.priority != null) MessageBuilder.class.getMethod("setPriority", int.class).invoke(builder, c.priority);
        Map<String, Object> result = new HashMap<>();
        SendReceipt receipt;
        if ("transaction".equals(c.mode)) {
            Transaction transaction = producer.beginTransaction();
            receipt = producer.send(builder.build(), transaction);
            result.put("ref", keep(transaction));
        } else {
            receipt = "async".equals(c.mode) ? producer.sendAsync(builder.build()).get() : producer.send(builder.build());
        }
        result.put("message_id", receipt.getMessageId().toString());
        for (java.lang.reflect.Method method : SendReceipt.class.getMethods()) {
            if (method.getName().equals("getRecallHandle")) result.put("handle", method.invoke(receipt));
        }
        return result;
    }

    static int keep(Object value) {
        int ref = LAST_REF.incrementAndGet();
        REFS.put(ref, value);
        return ref;
    }

    /** Passes a listener's or checker's message to the test, and waits for the result to return. */
    static String ask(Command c, MessageView view) {
        CompletableFuture<String> result = new CompletableFuture<>();
        OUT.println(GSON.toJson(Map.of("callback", c.client, "message", describe(view, keep(result)))));
        return result.join();
    }

    static Object describe(MessageView view, int ref) {
        return Map.of("ref", ref, "message_id", view.getMessageId().toString(), "topic", view.getTopic(),
            "body", UTF_8.decode(view.getBody()).toString(), "tag", view.getTag().orElse(""), "keys", view.getKeys(),
            "properties", view.getProperties(), "message_group", view.getMessageGroup().orElse(""),
            "attempt", view.getDeliveryAttempt());
    }
}
