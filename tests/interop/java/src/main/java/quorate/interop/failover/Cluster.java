package quorate.interop.failover;

import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Properties;
import org.apache.rocketmq.common.TopicConfig;
import org.apache.rocketmq.tools.admin.DefaultMQAdminExt;
import quorate.interop.Clients;

/** What an operator does to the cluster, on the leader of each of its groups. */
public final class Cluster {
    private static final String TEMPLATE_TOPIC = "TBW102";

    private final DefaultMQAdminExt admin;

    public Cluster(Clients clients, String name) throws Exception {
        admin = clients.configured(new DefaultMQAdminExt(Clients.OPERATOR), "admin_" + name);
        admin.start();
    }

    public DefaultMQAdminExt admin() {
        return admin;
    }

    /** Something that is done at one broker. */
    public interface Order {
        void give(String address) throws Exception;
    }

    /** Gives an order to every leader, again where one dies meanwhile. */
    public void onEachLeader(Order order) throws Exception {
        Patience.untilDone(() -> {
            for (String leader : leaders()) {
                order.give(leader);
            }
        });
    }

    private List<String> leaders() throws Exception {
        List<String> leaders = new ArrayList<>();
        for (var broker : admin.examineTopicRouteInfo(TEMPLATE_TOPIC).getBrokerDatas()) {
            String leader = broker.getBrokerAddrs().get(0L);
            if (leader == null) {
                throw new IllegalStateException(broker.getBrokerName() + " has no leader now");
            }
            leaders.add(leader);
        }
        return leaders;
    }

    public void putTopic(String topic, int readQueues, int writeQueues, int permission) throws Exception {
        onEachLeader(leader -> admin.createAndUpdateTopicConfig(
            leader, new TopicConfig(topic, readQueues, writeQueues, permission)));
    }

    /** For brokers whose own settings would make a program wait for minutes. Ours refuse what is not set already. */
    public void putSettings(Map<String, String> settings) throws Exception {
        Properties properties = new Properties();
        properties.putAll(settings);
        onEachLeader(leader -> admin.updateBrokerConfig(leader, properties));
    }
}
