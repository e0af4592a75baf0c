import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.util.Map;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringSerializer;

/**
 * Send BROKERS TOPIC: sends a record for each line of input, and prints "sent" once it is acknowledged.
 * A line has the key, the value, and the name and value of each header, separated by tabs.
 */
public class Send {
    public static void main(String[] arguments) throws Exception {
        var input = new BufferedReader(new InputStreamReader(System.in, UTF_8));
        Map<String, Object> settings = Map.of("bootstrap.servers", arguments[0], "linger.ms", 0);
        try (var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer())) {
            for (String line; (line = input.readLine()) != null; ) {
                String[] fields = line.split("\t");
                var record = new ProducerRecord<>(arguments[1], fields[0], fields[1]);
                for (int at = 2; at < fields.length; at += 2) {
                    record.headers().add(fields[at], fields[at + 1].getBytes(UTF_8));
                }
                producer.send(record).get();
                System.out.println("sent");
            }
        }
    }
}
