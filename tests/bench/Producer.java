import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.util.Map;
import java.util.UUID;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringSerializer;

/**
 * Publishes the event of each number on standard input with Kafka's Java producer, which Debezium
 * uses. The arguments are the brokers, the client id, the topic and the number of keys.
 */
public class Producer {
    public static void main(String[] arguments) throws IOException {
        Map<String, Object> settings = Map.of(
                "bootstrap.servers", arguments[0],
                "client.id", arguments[1],
                "linger.ms", 0,
                // Kafka Connect sets this for every source connector.
                "max.in.flight.requests.per.connection", 1);
        String topic = arguments[2];
        long keys = Long.parseLong(arguments[3]);
        String payload = "x".repeat(214);
        var input = new BufferedReader(new InputStreamReader(System.in));
        try (var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer())) {
            for (String line = input.readLine(); line != null; line = input.readLine()) {
                long n = Long.parseLong(line);
                var record = new ProducerRecord<>(topic, Long.toString(n % keys), payload);
                record.headers()
                        .add("id", new UUID(0, n).toString().getBytes())
                        .add("eventType", "OrderPaid".getBytes())
                        .add("revision", Long.toString(n / keys + 1).getBytes());
                producer.send(record);
            }
        }
    }
}
