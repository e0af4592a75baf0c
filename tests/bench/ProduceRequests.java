import com.sun.tools.attach.VirtualMachine;
import java.util.ArrayList;
import java.util.Scanner;
import javax.management.MBeanServerConnection;
import javax.management.ObjectName;
import javax.management.remote.JMXConnectorFactory;
import javax.management.remote.JMXServiceURL;

/**
 * For each line on standard input, prints how many Produce requests the brokers have received. The
 * arguments are their process ids.
 */
public class ProduceRequests {
    public static void main(String[] pids) throws Exception {
        var brokers = new ArrayList<MBeanServerConnection>();
        for (String pid : pids) {
            var address = new JMXServiceURL(VirtualMachine.attach(pid).startLocalManagementAgent());
            brokers.add(JMXConnectorFactory.connect(address).getMBeanServerConnection());
        }
        var meters = new ObjectName("kafka.network:type=RequestMetrics,name=RequestsPerSec,request=Produce,*");
        for (var input = new Scanner(System.in); input.hasNextLine(); input.nextLine()) {
            long requests = 0;
            for (var broker : brokers) {
                for (var version : broker.queryNames(meters, null)) {
                    requests += (Long) broker.getAttribute(version, "Count");
                }
            }
            System.out.println(requests);
        }
    }
}
