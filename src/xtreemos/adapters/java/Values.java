package xtreemos.saga;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.util.ArrayList;
import java.util.List;
import java.util.Locale;
import java.util.function.Function;
import java.util.stream.Collectors;

/** The values of an answer, and the encoding of a request. */
final class Values {
    private final List<byte[]> fields;

    Values(List<byte[]> fields) {
        this.fields = fields;
    }

    /** Returns the fields of arguments. Flags and permissions are summed, and other arrays have a field for each element. */
    static List<byte[]> encode(Object[] arguments) throws SagaException {
        List<byte[]> fields = new ArrayList<>();
        for (Object argument : arguments) {
            if (argument instanceof byte[]) {
                fields.add((byte[]) argument);
            } else if (argument instanceof Flags[]) {
                fields.add(field(Flags.sum((Flags[]) argument)));
            } else if (argument instanceof Permission[]) {
                fields.add(field(Permission.sum((Permission[]) argument)));
            } else if (argument instanceof Object[]) {
                fields.addAll(encode((Object[]) argument));
            } else {
                fields.add(field(argument instanceof SagaObject ? ((SagaObject) argument).handle : argument));
            }
        }
        return fields;
    }

    private static byte[] field(Object value) throws SagaException {
        if (value == null) {
            throw new SagaException.BadParameter("an argument is null");
        }
        if (!UTF_8.newEncoder().canEncode(value.toString())) { // Java would write `?`, which is a wildcard
            throw new SagaException.BadParameter("a string has half of a surrogate pair");
        }
        return value.toString().getBytes(UTF_8);
    }

    Void none() {
        return null;
    }

    byte[] bytes() {
        return fields.get(0);
    }

    String text() {
        return new String(bytes(), UTF_8);
    }

    boolean bool() {
        return text().equals("1");
    }

    long number() {
        return Long.parseLong(text());
    }

    State state() {
        return State.valueOf(text().toUpperCase(Locale.ROOT));
    }

    Handle handle() {
        return new Handle(text());
    }

    List<String> texts() {
        return each(Values::text);
    }

    <T> List<T> each(Function<Values, T> decoder) {
        return fields.stream().map(field -> decoder.apply(new Values(List.of(field)))).collect(Collectors.toList());
    }
}
