import java.io.ByteArrayOutputStream;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.util.List;
import org.apache.avro.Schema;
import org.apache.avro.generic.GenericData;
import org.apache.avro.generic.GenericDatumWriter;
import org.apache.avro.io.BinaryEncoder;
import org.apache.avro.io.EncoderFactory;

/**
 * The fields that a schema has and the peer does not know. Schemas only grow, and a new field has a default. So the
 * peer writes these defaults, and reads only values that have them.
 */
final class Growth {
    private Growth() {}

    /**
     * The encoded defaults of the fields between `first` and `last`: the names, with spaces between them, that the peer
     * handles at the start and at the end of the record. If the schema has other fields there, the peer does not start.
     */
    static byte[] between(Schema record, String first, String last) {
        List<String> names = record.getFields().stream().map(Schema.Field::name).toList();
        int from = first.split(" ").length;
        int to = names.size() - (last.isEmpty() ? 0 : last.split(" ").length);
        if (from > to || !String.join(" ", names.subList(0, from)).equals(first)
                || !String.join(" ", names.subList(to, names.size())).equals(last)) {
            throw new IllegalStateException(
                    record.getName() + " has the fields " + names + "; the peer knows " + first + " ... " + last);
        }
        ByteArrayOutputStream bytes = new ByteArrayOutputStream();
        BinaryEncoder encoder = EncoderFactory.get().directBinaryEncoder(bytes, null);
        try {
            for (Schema.Field field : record.getFields().subList(from, to)) {
                new GenericDatumWriter<Object>(field.schema()).write(GenericData.get().getDefaultValue(field), encoder);
            }
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
        return bytes.toByteArray();
    }
}
