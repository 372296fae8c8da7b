import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.io.PrintStream;

/**
 * Runs the commands on its standard input, one per line, so that one JVM stays warm through a whole benchmark.
 *
 * <pre>
 * CLIENT ADDRESS TOPIC create|delete
 * CLIENT ADDRESS TOPIC async|sync|read|fixed COUNT COUNT RAMP_SECONDS SECONDS
 * </pre>
 *
 * A load prints "begin" and "end" around its measurement. Every command ends with a JSON object or with "failed: ...".
 */
public final class Driver {
    public static void main(String[] arguments) throws Exception {
        var out = System.out;
        System.setOut(System.err); // Some clients log to the standard output.
        var input = new BufferedReader(new InputStreamReader(System.in));
        for (String line; (line = input.readLine()) != null; ) {
            try {
                out.println(run(line.split(" "), out));
            } catch (Exception error) {
                out.println("failed: " + error.toString().replace('\n', ' '));
            }
        }
        System.exit(0);
    }

    private static String run(String[] words, PrintStream out) throws Exception {
        Client client = switch (words[0]) {
            case "rocketmq" -> new RocketMqClient(words[1]);
            case "grpc" -> new GrpcClient(words[1]);
            case "nats" -> new NatsClient(words[1]);
            case "kafka" -> new KafkaClient(words[1]);
            default -> throw new IllegalArgumentException("unknown client " + words[0]);
        };
        String topic = words[2], command = words[3];
        if (command.equals("create")) client.create(topic);
        if (command.equals("delete")) client.delete(topic);
        if (words.length == 4) return "{}";
        int first = Integer.parseInt(words[4]), second = Integer.parseInt(words[5]);
        double seconds = Double.parseDouble(words[7]);
        var load = new Load(client, topic);
        try {
            switch (command) {
                case "async" -> load.sendAsync(first, second);
                case "sync" -> load.sendSync(first, second);
                case "read" -> load.read(first);
                case "fixed" -> load.endToEnd(first);
                default -> throw new IllegalArgumentException("unknown load " + command);
            }
        } catch (Exception error) {
            load.stop(0);
            throw error;
        }
        Thread.sleep((long) (Double.parseDouble(words[6]) * 1000));
        out.println("begin");
        load.measure(seconds);
        out.println("end");
        return load.stop(10);
    }
}
