package xtreemos.saga;

/** The program of a job and its needs, as attributes. */
public final class JobDescription extends SagaObject implements Attributes {
    /** Makes an empty description. */
    public JobDescription() throws SagaException {
        super(Handle.create("description"));
    }

    JobDescription(Values answer) {
        super(answer.handle());
    }

    /** Returns an independent copy; the standard calls this {@code clone}. */
    public JobDescription copy() throws SagaException {
        return ask(JobDescription::new, "description.clone");
    }
}
