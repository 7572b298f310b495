package xtreemos.saga;

import java.util.List;

/** The logins that calls may use. The first one counts. */
public final class Session extends SagaObject implements AutoCloseable {
    /** Makes a session that has the last login until a context is added. */
    public Session() throws SagaException {
        this(true);
    }

    /** Makes a session, which lists the last login only if it is a default session. */
    public Session(boolean isDefault) throws SagaException {
        super(Handle.create("session", isDefault ? 1 : 0));
    }

    /** Adds a login. Throws AuthenticationFailed if there is none that matches. */
    public void addContext(Context context) throws SagaException {
        call("session.add_context", context);
    }

    /** Removes a login from the session. */
    public void removeContext(Context context) throws SagaException {
        call("session.remove_context", context);
    }

    /** Returns the session's logins. */
    public List<Context> listContexts() throws SagaException {
        return ask(answer -> answer.each(Context::new), "session.list_contexts");
    }

    /** Removes all contexts. The logins stay valid. */
    @Override
    public void close() throws SagaException {
        closeBy("session.close");
    }
}
