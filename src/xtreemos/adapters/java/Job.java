package xtreemos.saga;

import java.io.InputStream;
import java.io.OutputStream;
import java.util.OptionalInt;

/** A job. Its attributes, such as "ExecutionHosts", are read-only. It outlives this program unless it is interactive. */
public final class Job extends Task<Void> implements Attributes {
    Job(Values answer) {
        super(answer.handle(), Values::none);
    }

    /** Returns the id for {@link JobService#getJob}, which is empty while the job is NEW. */
    public String getJobId() throws SagaException {
        return ask(Values::text, "job.get_id");
    }

    /** Returns a copy of its description, if this program has created the job. */
    public JobDescription getJobDescription() throws SagaException {
        return ask(JobDescription::new, "job.get_description");
    }

    /** Returns the grid's own name of the state, and its reason. */
    public String getStateDetail() throws SagaException {
        return ask(Values::text, "job.get_state_detail");
    }

    /**
     * Returns the exit code, unless the program still runs or was ended by a signal. A job with several processes or with file transfers
     * reports 128+N if signal N has ended only its program, as in a crash.
     */
    public OptionalInt getExitCode() throws SagaException {
        String code = ask(Values::text, "job.get_exit_code");
        return code.isEmpty() ? OptionalInt.empty() : OptionalInt.of(Integer.parseInt(code));
    }

    /** Stops its processes. */
    public void suspend() throws SagaException {
        call("job.suspend");
    }

    /** Continues its processes. */
    public void resume() throws SagaException {
        call("job.resume");
    }

    /** Sends a signal to its processes. */
    public void signal(int number) throws SagaException {
        call("job.signal", number);
    }

    /** Takes a checkpoint while the job goes on, and returns the id for {@link JobService#restart}. */
    public String checkpoint() throws SagaException {
        return ask(Values::text, "job.checkpoint");
    }

    /** Takes a checkpoint as a task. */
    public Task<String> checkpoint(TaskMode mode) throws SagaException {
        return task(mode, Values::text, "job.checkpoint");
    }

    /** Migrates the job to any other node. */
    public void migrate() throws SagaException {
        migrate(null);
    }

    /** Migrates the job to the first of the description's "CandidateHosts", or else to any other node. It may be null. */
    public void migrate(JobDescription description) throws SagaException {
        call("job.migrate", optional(description));
    }

    /** Migrates the job as a task. */
    public Task<Void> migrate(TaskMode mode, JobDescription description) throws SagaException {
        return task(mode, Values::none, "job.migrate", optional(description));
    }

    /** Returns the standard input of an interactive job. Close it to end the input. */
    public OutputStream getStdin() throws SagaException {
        return new Streams.Output(ask(Streams.Pipe::new, "job.get_stdin"));
    }

    /** Returns the live output of an interactive job, or what another job has written so far. */
    public InputStream getStdout() throws SagaException {
        return new Streams.Input(ask(Streams.Pipe::new, "job.get_stdout"));
    }

    /** As {@link #getStdout}, for standard error. */
    public InputStream getStderr() throws SagaException {
        return new Streams.Input(ask(Streams.Pipe::new, "job.get_stderr"));
    }
}
