package xtreemos.saga;

import java.util.List;

/** The jobs of one user in one VO. */
public final class JobService extends SagaObject implements AutoCloseable {
    /** Connects to the VO of the last login. */
    public JobService() throws SagaException {
        this(null, "");
    }

    /** Connects to {@code xos://VO/jobs}, or for an empty URL to the session's VO. The session may be null. */
    public JobService(Session session, String url) throws SagaException {
        super(Handle.create("service", optional(session), url));
    }

    /** Returns a job in the state NEW, which has a copy of the description. */
    public Job createJob(JobDescription description) throws SagaException {
        return ask(Job::new, "service.create_job", description);
    }

    /** Runs a command line on any node. */
    public Job runJob(String command) throws SagaException {
        return runJob(command, "");
    }

    /** Runs a command line on a node, or on any if the name is empty. */
    public Job runJob(String command, String host) throws SagaException {
        return ask(Job::new, "service.run_job", command, host);
    }

    /** Returns the ids of your jobs. */
    public List<String> list() throws SagaException {
        return ask(Values::texts, "service.list");
    }

    /** Returns a job by its id, also one that another program has submitted. */
    public Job getJob(String id) throws SagaException {
        return ask(Job::new, "service.get_job", id);
    }

    /** Returns the job in which this program runs. */
    public Job getSelf() throws SagaException {
        return ask(Job::new, "service.get_self");
    }

    /** Returns the service's URL. */
    public String getURL() throws SagaException {
        return ask(Values::text, "service.get_url");
    }

    /** Restores a checkpoint of a job that has ended, as a new job (XOSAGA). */
    public Job restart(String checkpoint) throws SagaException {
        return ask(Job::new, "service.restart", checkpoint);
    }

    /** Closes the service. Its jobs go on. */
    @Override
    public void close() throws SagaException {
        closeBy("service.close");
    }
}
