import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.node.ArrayNode;
import com.fasterxml.jackson.databind.node.IntNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import com.fasterxml.jackson.databind.node.TextNode;
import java.io.ByteArrayOutputStream;
import java.io.IOException;
import java.util.ArrayList;
import java.util.Collections;
import java.util.HashSet;
import java.util.List;
import java.util.Random;
import java.util.Set;
import org.apache.avro.AvroRuntimeException;
import org.apache.avro.Schema;
import org.apache.avro.SchemaCompatibility;
import org.apache.avro.io.Encoder;
import org.apache.avro.io.EncoderFactory;

/**
 * Prints random pairs of schemas with the results of Avro's Java library, as JSON lines. Arguments: SEED PAIRS.
 * server/schemas/examples/avro_verdicts.rs describes the lines.
 *
 * <p>A draft of a schema is an array of types. The first is the root, and the others are the named types. A number in
 * place of a type is an index into that array, so a change to a draft cannot leave a name undefined.
 */
public class Verdicts {
    static final ObjectMapper JSON = new ObjectMapper();
    static final String[] PRIMITIVES = {"null", "boolean", "int", "long", "float", "double", "bytes", "string"};
    static final String[] LOGICAL = {
        "int date", "int time-millis", "long time-micros", "long timestamp-millis", "long local-timestamp-micros",
        "long timestamp-nanos", "string uuid", "bytes decimal", "string unknown",
    };
    static Random random;

    public static void main(String[] args) throws IOException {
        random = new Random(Long.parseLong(args[0]));
        for (int pairs = Integer.parseInt(args[1]); pairs > 0; ) {
            ArrayNode first = JSON.createArrayNode().addNull();
            first.set(0, chance(75) ? record(first, 4) : type(first, 4));
            ArrayNode second = first.deepCopy();
            for (int changes = 1 + random.nextInt(4); changes > 0; changes--) {
                change(second);
            }
            String firstText = render(first, first.get(0), "", new HashSet<>()).toString();
            String secondText = render(second, second.get(0), "", new HashSet<>()).toString();
            if (isValid(firstText) && isValid(secondText)) {
                compare(firstText, secondText);
                compare(secondText, firstText);
                pairs -= 2;
            }
        }
    }

    static Schema parse(String text) {
        return new Schema.Parser().setValidateDefaults(false).parse(text);
    }

    static boolean isValid(String text) {
        try {
            parse(text);
            return true;
        } catch (AvroRuntimeException invalid) {
            System.out.println(JSON.createObjectNode().put("invalid", text));
            return false;
        }
    }

    static void compare(String readerText, String writerText) throws IOException {
        // A registry stores the printed text, which keeps only the first of two definitions of a name.
        Schema reader = parse(parse(readerText).toString());
        Schema writer = parse(parse(writerText).toString());
        ObjectNode line = JSON.createObjectNode().put("reader", readerText).put("writer", writerText);
        line.put("printed_writer", writer.toString());
        ArrayNode rules = line.putArray("rules");
        try {
            var result = SchemaCompatibility.checkReaderWriterCompatibility(reader, writer).getResult();
            result.getIncompatibilities().forEach(found -> rules.add(found.getType().name()));
        } catch (AvroRuntimeException error) {
            if (!error.getMessage().contains("matches multiple fields")) {
                throw error;
            }
            rules.add("AMBIGUOUS_FIELD_ALIAS");
        }
        var data = new ByteArrayOutputStream();
        if (writeValue(writer, EncoderFactory.get().directBinaryEncoder(data, null), 12)) {
            line.put("value", data.toByteArray());
        }
        System.out.println(line);
    }

    static boolean chance(int percent) {
        return random.nextInt(100) < percent;
    }

    static String pick(String... choices) {
        return choices[random.nextInt(choices.length)];
    }

    /** There are few names, so that names and aliases often match by chance. */
    static String typeName() {
        return pick("a.", "a.", "b.c.") + pick("A", "B", "C", "D", "E", "F", "G", "H");
    }

    static JsonNode type(ArrayNode draft, int depth) {
        return switch (random.nextInt(depth <= 0 ? 6 : 13)) {
            case 0, 1 -> TextNode.valueOf(pick(PRIMITIVES));
            case 2 -> {
                String[] parts = pick(LOGICAL).split(" ");
                ObjectNode type = JSON.createObjectNode().put("type", parts[0]).put("logicalType", parts[1]);
                yield parts[1].equals("decimal") ? type.put("precision", 20).put("scale", random.nextInt(5)) : type;
            }
            case 3 -> draft.size() > 1 ? IntNode.valueOf(1 + random.nextInt(draft.size() - 1)) : type(draft, 0);
            case 4 -> {
                ObjectNode type = named(draft, "enum");
                type.putArray("symbols").add("X").add(pick("Y", "Z"));
                if (chance(30)) {
                    type.put("default", "X");
                }
                yield IntNode.valueOf(draft.size() - 1);
            }
            case 5 -> {
                named(draft, "fixed").put("size", 1 + random.nextInt(2));
                yield IntNode.valueOf(draft.size() - 1);
            }
            case 6 -> JSON.createObjectNode().put("type", "array").set("items", type(draft, depth - 1));
            case 7 -> JSON.createObjectNode().put("type", "map").set("values", type(draft, depth - 1));
            case 8, 9 -> record(draft, depth);
            default -> {
                ArrayNode union = chance(50) ? JSON.createArrayNode().add("null") : JSON.createArrayNode();
                for (int branches = 1 + random.nextInt(3); branches > 0; branches--) {
                    JsonNode branch = type(draft, depth - 1);
                    if (!branch.isArray()) {
                        union.add(branch);
                    }
                }
                yield union;
            }
        };
    }

    static ObjectNode named(ArrayNode draft, String kind) {
        String name = typeName();
        while (draft.findValuesAsText("name").contains(name)) {
            name += "2";
        }
        ObjectNode type = draft.addObject().put("type", kind).put("name", name);
        return chance(10) ? type.put("doc", "a \"type\"").put("weight", 1.5) : type;
    }

    static JsonNode record(ArrayNode draft, int depth) {
        ArrayNode fields = named(draft, "record").putArray("fields");
        int index = draft.size() - 1;
        for (int count = 1 + random.nextInt(3); count > 0; count--) {
            fields.add(field(draft, "f" + count, depth - 1));
        }
        return IntNode.valueOf(index);
    }

    static ObjectNode field(ArrayNode draft, String name, int depth) {
        ObjectNode field = JSON.createObjectNode().put("name", name).set("type", type(draft, depth));
        if (chance(10)) {
            field.put("order", pick("ascending", "ignore")).put("doc", "a field").putArray("tags").add("PII");
        }
        return chance(40) ? field.putNull("default") : field;
    }

    static void collectContainers(JsonNode node, List<JsonNode> found) {
        boolean isUnion = node.isArray();
        if (isUnion || node.isObject()) {
            found.add(node);
        }
        if (isUnion) {
            node.forEach(branch -> collectContainers(branch, found));
        }
        node.path("fields").forEach(field -> collectContainers(field, found));
        for (String key : List.of("type", "items", "values")) {
            if (node.has(key)) {
                collectContainers(node.get(key), found);
            }
        }
    }

    /** Changes one union, field or type of the draft. */
    static void change(ArrayNode draft) {
        List<JsonNode> containers = new ArrayList<>();
        draft.forEach(type -> collectContainers(type, containers));
        JsonNode target = containers.isEmpty() || chance(3) ? null : containers.get(random.nextInt(containers.size()));
        if (target == null) {
            draft.set(0, changed(draft, draft.get(0)));
        } else if (target instanceof ArrayNode union) {
            changeList(union, type(draft, 1));
        } else if (target instanceof ObjectNode object) {
            changeObject(draft, object);
        }
    }

    static void changeObject(ArrayNode draft, ObjectNode object) {
        boolean isField = object.path("name").asText().startsWith("f");
        if (object.has("name") && chance(35)) {
            String old = object.get("name").asText();
            String name = isField ? "f" + random.nextInt(12) : typeName();
            object.put("name", name).remove("aliases");
            if (chance(70) && !name.equals(old)) {
                object.putArray("aliases").add(chance(50) ? old : old.substring(old.lastIndexOf('.') + 1));
            }
        } else if (isField) {
            object.set("type", changed(draft, object.get("type")));
        } else if (object.get("fields") instanceof ArrayNode fields) {
            changeList(fields, field(draft, "f" + (4 + random.nextInt(8)), 1));
        } else if (object.get("symbols") instanceof ArrayNode symbols) {
            changeList(symbols, TextNode.valueOf(pick("V", "W")));
        } else if (object.has("size")) {
            object.put("size", 1 + random.nextInt(2));
        } else if (object.has("logicalType")) {
            object.put("logicalType", pick(LOGICAL).split(" ")[1]);
        } else {
            String key = object.has("items") ? "items" : "values";
            object.set(key, changed(draft, object.get(key)));
        }
    }

    /** Adds, removes or moves an element. */
    static void changeList(ArrayNode list, JsonNode addition) {
        if (list.isEmpty() || chance(40)) {
            list.insert(random.nextInt(list.size() + 1), addition);
            return;
        }
        JsonNode removed = list.remove(random.nextInt(list.size()));
        if (chance(40)) {
            list.add(removed);
        }
    }

    static JsonNode changed(ArrayNode draft, JsonNode type) {
        if (type.isTextual() && chance(60)) {
            boolean isText = Set.of("bytes", "string").contains(type.asText());
            return TextNode.valueOf(isText ? pick("bytes", "string") : pick("int", "long", "float", "double"));
        }
        if (type.isArray() && !type.isEmpty()) {
            return type.get(random.nextInt(type.size()));
        }
        return chance(60) ? JSON.createArrayNode().add(type(draft, 1)).add(type) : type(draft, 1);
    }

    /** Defines each named type at its first use. Chooses among the equivalent spellings at random. */
    static JsonNode render(ArrayNode draft, JsonNode type, String enclosing, Set<Integer> defined) {
        if (type.isTextual()) {
            return chance(20) ? JSON.createObjectNode().set("type", type) : type;
        }
        if (type.isArray()) {
            ArrayNode list = JSON.createArrayNode();
            type.forEach(element -> list.add(render(draft, element, enclosing, defined)));
            return list;
        }
        ObjectNode object = (type.isInt() ? draft.get(type.asInt()) : type).deepCopy();
        String namespace = enclosing;
        if (type.isInt()) {
            String name = object.get("name").asText();
            namespace = name.substring(0, name.lastIndexOf('.'));
            String simple = name.substring(namespace.length() + 1);
            boolean inherits = namespace.equals(enclosing) && chance(50);
            if (!defined.add(type.asInt())) {
                return TextNode.valueOf(inherits ? simple : name);
            }
            if (inherits || chance(50)) {
                object.put("name", simple).put("namespace", inherits ? null : namespace);
            }
        }
        boolean isField = type.has("name");
        for (String key : isField ? List.of("type") : List.of("fields", "items", "values")) {
            if (object.has(key)) {
                object.set(key, render(draft, object.get(key), namespace, defined));
            }
        }
        List<String> keys = new ArrayList<>();
        object.fieldNames().forEachRemaining(keys::add);
        Collections.shuffle(keys, random);
        keys.forEach(key -> object.set(key, object.remove(key)));
        return object;
    }

    /** Writes a random value. Returns false if the value would be deeper than `depth`, or if the type has no value. */
    static boolean writeValue(Schema schema, Encoder out, int depth) throws IOException {
        if (depth == 0) {
            return false;
        }
        switch (schema.getType()) {
            case NULL -> out.writeNull();
            case BOOLEAN -> out.writeBoolean(chance(50));
            case INT -> out.writeInt(random.nextInt() >> random.nextInt(32));
            case LONG -> out.writeLong(random.nextLong() >> random.nextInt(64));
            case FLOAT -> out.writeFloat(Float.intBitsToFloat(random.nextInt() & ~(1 << 23)));
            case DOUBLE -> out.writeDouble(random.nextGaussian());
            // The first byte is never -1, with which a decimal would have a shorter encoding.
            case BYTES -> out.writeBytes(new byte[] {(byte) (2 * random.nextInt(100) - 128), (byte) 0x80});
            case STRING -> out.writeString(pick("", "text", "\u00e4\n\""));
            case FIXED -> out.writeFixed(new byte[schema.getFixedSize()]);
            case ENUM -> {
                out.writeEnum(schema.getEnumSymbols().size() - 1);
                return !schema.getEnumSymbols().isEmpty();
            }
            case UNION -> {
                int branch = random.nextInt(Math.max(1, schema.getTypes().size()));
                out.writeIndex(branch);
                return !schema.getTypes().isEmpty() && writeValue(schema.getTypes().get(branch), out, depth - 1);
            }
            case RECORD -> {
                for (Schema.Field field : schema.getFields()) {
                    if (!writeValue(field.schema(), out, depth - 1)) {
                        return false;
                    }
                }
            }
            case ARRAY, MAP -> {
                boolean isMap = schema.getType() == Schema.Type.MAP;
                int count = random.nextInt(3);
                out.setItemCount(count);
                for (int item = 0; item < count; item++) {
                    if (isMap) {
                        out.writeString(pick("int", "key", "map") + "s".repeat(item));
                    }
                    if (!writeValue(isMap ? schema.getValueType() : schema.getElementType(), out, depth - 1)) {
                        return false;
                    }
                }
                // An array and a map end in the same way.
                out.writeArrayEnd();
            }
        }
        return true;
    }
}
