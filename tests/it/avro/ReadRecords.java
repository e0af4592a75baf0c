import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.IOException;
import java.math.BigDecimal;
import java.net.URI;
import java.nio.ByteBuffer;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Instant;
import java.time.LocalDate;
import java.time.LocalDateTime;
import java.time.LocalTime;
import java.time.ZoneOffset;
import java.util.HashMap;
import java.util.HashSet;
import java.util.HexFormat;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.UUID;
import org.apache.avro.Conversions;
import org.apache.avro.Schema;
import org.apache.avro.data.TimeConversions;
import org.apache.avro.generic.GenericData;
import org.apache.avro.generic.GenericFixed;
import org.apache.avro.generic.GenericRecord;
import org.apache.avro.io.DecoderFactory;

/**
 * ReadRecords REGISTRY FILE: prints records as Apache Avro reads them, in the format of generated.rs. Each line of FILE has a key
 * and a value in Confluent's wire format, in hexadecimal.
 */
public class ReadRecords {
    static final ObjectMapper JSON = new ObjectMapper();
    static final GenericData MODEL = new GenericData();
    static final Map<Integer, Schema> SCHEMAS = new HashMap<>();

    /** Fetches the schema at this path of the registry, and parses it after the schemas that it refers to. */
    static Schema fetch(Schema.Parser parser, Set<String> seen, String registry, String path) throws IOException {
        JsonNode response;
        try (var body = URI.create(registry + path).toURL().openStream()) {
            response = JSON.readTree(body);
        }
        for (JsonNode reference : response.path("references")) {
            if (seen.add(reference.get("name").asText())) {
                fetch(parser, seen, registry, "/subjects/" + reference.get("subject").asText() + "/versions/" + reference.get("version"));
            }
        }
        return parser.parse(response.get("schema").asText());
    }

    static Object read(String registry, String hex) throws IOException {
        var framed = ByteBuffer.wrap(HexFormat.of().parseHex(hex));
        if (framed.get() != 0) throw new IOException("wrong magic byte in " + hex);
        int id = framed.getInt();
        if (!SCHEMAS.containsKey(id)) {
            SCHEMAS.put(id, fetch(new Schema.Parser(), new HashSet<>(), registry, "/schemas/ids/" + id));
        }
        Schema schema = SCHEMAS.get(id);
        // The wire format has no length for a schema that is only bytes.
        if (schema.getType() == Schema.Type.BYTES) return shown(framed);
        var decoder = DecoderFactory.get().binaryDecoder(framed.array(), framed.position(), framed.remaining(), null);
        Object datum = MODEL.createDatumReader(schema).read(null, decoder);
        if (!decoder.isEnd()) throw new IOException("unread bytes in " + hex);
        return schema.isUnion() && datum instanceof GenericRecord record ? List.of(record.getSchema().getFullName(), shown(datum)) : shown(datum);
    }

    static long micros(Instant instant) {
        return instant.getEpochSecond() * 1_000_000 + instant.getNano() / 1000;
    }

    static Object shown(Object datum) {
        var members = new HashMap<String, Object>();
        if (datum instanceof GenericRecord record) {
            record.getSchema().getFields().forEach(field -> members.put(field.name(), shown(record.get(field.pos()))));
            return members;
        }
        if (datum instanceof Map<?, ?> map) {
            map.forEach((key, value) -> members.put(key.toString(), shown(value)));
            return members;
        }
        if (datum instanceof List<?> items) return items.stream().map(ReadRecords::shown).toList();
        if (datum instanceof GenericFixed fixed) return shown(ByteBuffer.wrap(fixed.bytes()));
        if (datum instanceof ByteBuffer bytes) return "bytes " + HexFormat.of().formatHex(bytes.array(), bytes.position(), bytes.limit());
        if (datum instanceof Float || datum instanceof Double) return "float " + Double.doubleToLongBits(((Number) datum).doubleValue());
        if (datum instanceof BigDecimal decimal) return "decimal " + decimal.unscaledValue() + "e-" + decimal.scale();
        if (datum instanceof UUID) return "uuid " + datum;
        if (datum instanceof LocalDate date) return "date " + date.toEpochDay();
        if (datum instanceof LocalTime time) return "time " + time.toNanoOfDay() / 1000;
        if (datum instanceof Instant instant) return "timestamp " + micros(instant);
        if (datum instanceof LocalDateTime local) return "local-timestamp " + micros(local.toInstant(ZoneOffset.UTC));
        return datum == null || datum instanceof Number || datum instanceof Boolean ? datum : datum.toString();
    }

    public static void main(String[] arguments) throws IOException {
        List.of(
                new Conversions.DecimalConversion(), new Conversions.UUIDConversion(), new TimeConversions.DateConversion(),
                new TimeConversions.TimeMillisConversion(), new TimeConversions.TimeMicrosConversion(),
                new TimeConversions.TimestampMillisConversion(), new TimeConversions.TimestampMicrosConversion(),
                new TimeConversions.LocalTimestampMillisConversion(), new TimeConversions.LocalTimestampMicrosConversion())
            .forEach(MODEL::addLogicalTypeConversion);
        for (String line : Files.readAllLines(Path.of(arguments[1]))) {
            String[] parts = line.split(" ");
            System.out.write(JSON.writeValueAsBytes(new Object[] {read(arguments[0], parts[0]), read(arguments[0], parts[1])}));
            System.out.println();
        }
    }
}
