package xtreemos.saga;

import java.lang.ref.Cleaner;

/** One reference to an object in the bridge. The garbage collector returns it. */
final class Handle {
    private static final Cleaner CLEANER = Cleaner.create();

    private final String number;

    Handle(String number) {
        this.number = number;
        CLEANER.register(this, () -> Bridge.send(Values::none, number, "object.free"));
    }

    /** Makes an object in the bridge. */
    static Handle create(String kind, Object... arguments) throws SagaException {
        Bridge.checkInterrupt();
        return Bridge.await(Bridge.send(Values::handle, "", "new." + kind, arguments));
    }

    @Override
    public String toString() {
        return number;
    }
}
