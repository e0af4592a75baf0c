import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.IOException;
import java.net.URI;
import java.nio.ByteBuffer;
import java.nio.charset.StandardCharsets;
import java.util.HexFormat;
import java.util.List;
import org.apache.avro.Conversions;
import org.apache.avro.Schema;
import org.apache.avro.data.TimeConversions;
import org.apache.avro.generic.GenericData;
import org.apache.avro.io.DecoderFactory;

/** ReadRecords REGISTRY HEX..: prints each key or value in Confluent's wire format as Apache Avro reads it, one per line. */
public class ReadRecords {
    /** Fetches the schema at this path of the registry, and parses it after the schemas that it refers to. */
    static Schema fetch(Schema.Parser parser, String registry, String path) throws IOException {
        JsonNode response;
        try (var body = URI.create(registry + path).toURL().openStream()) {
            response = new ObjectMapper().readTree(body);
        }
        for (JsonNode reference : response.path("references")) {
            fetch(parser, registry, "/subjects/" + reference.get("subject").asText() + "/versions/" + reference.get("version"));
        }
        return parser.parse(response.get("schema").asText());
    }

    public static void main(String[] arguments) throws IOException {
        var model = new GenericData();
        model.addLogicalTypeConversion(new Conversions.DecimalConversion());
        model.addLogicalTypeConversion(new Conversions.UUIDConversion());
        model.addLogicalTypeConversion(new TimeConversions.DateConversion());
        model.addLogicalTypeConversion(new TimeConversions.TimestampMicrosConversion());
        for (String hex : List.of(arguments).subList(1, arguments.length)) {
            var framed = ByteBuffer.wrap(HexFormat.of().parseHex(hex));
            if (framed.get() != 0) throw new IOException("wrong magic byte in " + hex);
            Schema schema = fetch(new Schema.Parser(), arguments[0], "/schemas/ids/" + framed.getInt());
            var decoder = DecoderFactory.get().binaryDecoder(framed.array(), framed.position(), framed.remaining(), null);
            Object datum = model.createDatumReader(schema).read(null, decoder);
            if (!decoder.isEnd()) throw new IOException("unread bytes in " + hex);
            System.out.write((model.toString(datum) + "\n").getBytes(StandardCharsets.UTF_8));
        }
    }
}
