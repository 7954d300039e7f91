import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.nio.charset.StandardCharsets;
import java.util.Properties;
import java.util.Random;
import java.util.TreeSet;
import java.util.stream.Collectors;

/**
 * Prints COUNT random properties files of SEED, each as one line of JSON: the bytes as Latin-1, and then the settings
 * that Kafka gets, or null for a file that it refuses. Kafka's Utils.loadProps calls Properties.load with a stream, and
 * its ConfigDef trims the values.
 */
public class Cases {
    static final String[] PIECES = {
        "a", "b", "key", "u", "n", "=", "=", ":", " ", " ", "\t", "\f", "#", "!", "\"", "\n", "\n", "\r", "\r\n", "\\",
        "\\\\", "\\\n", "\\\r\n", "\\\r", "\\ ", "\\=", "\\t", "\\u00e9", "\\u0020", "\\uD83D\\ude00", "\\ud83d",
        "\\u0", "\n# C:\\users", "ß", "à", "Å", "€", "\u000b",
    };

    public static void main(String[] arguments) throws IOException {
        var random = new Random(Long.parseLong(arguments[0]));
        for (int count = Integer.parseInt(arguments[1]); count > 0; count--) {
            var text = random.ints(1 + random.nextInt(14), 0, PIECES.length).mapToObj(index -> PIECES[index]);
            byte[] bytes = text.collect(Collectors.joining()).getBytes(StandardCharsets.UTF_8);
            System.out.println("[" + json(new String(bytes, StandardCharsets.ISO_8859_1)) + "," + load(bytes) + "]");
        }
    }

    static String load(byte[] bytes) throws IOException {
        var properties = new Properties();
        try {
            properties.load(new ByteArrayInputStream(bytes));
        } catch (IllegalArgumentException malformed) {
            return "null";
        }
        return new TreeSet<>(properties.stringPropertyNames()).stream()
            .map(name -> json(name) + ":" + json(properties.getProperty(name).trim()))
            .collect(Collectors.joining(",", "{", "}"));
    }

    /** Returns the text as it arrives in UTF-8, as a JSON string in ASCII. */
    static String json(String text) {
        var sent = new String(text.getBytes(StandardCharsets.UTF_8), StandardCharsets.UTF_8);
        return sent.chars().mapToObj(unit -> switch (unit) {
            case '\n' -> "\\n";
            case '\r' -> "\\r";
            case '"', '\\' -> "\\" + (char) unit;
            default -> unit < ' ' || unit > '~' ? "\\u%04x".formatted(unit) : Character.toString(unit);
        }).collect(Collectors.joining("", "\"", "\""));
    }
}
