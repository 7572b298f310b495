package xtreemos.saga;

/** A login to a VO. The attribute "UserVO" selects one of several. */
public final class Context extends SagaObject implements Attributes {
    /** Makes a context of the type "xos". */
    public Context() throws SagaException {
        this("");
    }

    /** Makes a context. Only the type "xos" is implemented. */
    public Context(String type) throws SagaException {
        super(Handle.create("context", type));
    }

    Context(Values answer) {
        super(answer.handle());
    }

    /** Fills in the attributes from the login. Throws AuthenticationFailed if there is none. */
    public void setDefaults() throws SagaException {
        call("context.set_defaults");
    }
}
