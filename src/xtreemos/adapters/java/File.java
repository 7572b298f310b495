package xtreemos.saga;

import java.io.InputStream;
import java.io.OutputStream;

/** An open file. It has one position, which its streams and all threads share. */
public final class File extends NSEntry {
    /** Opens a file, by default for reading. */
    public File(String url, Flags... flags) throws SagaException {
        this(null, url, flags);
    }

    /** Opens a file in a session, which may be null. */
    public File(Session session, String url, Flags... flags) throws SagaException {
        super(Handle.create("file", optional(session), url, flags));
    }

    File(Values answer) {
        super(answer.handle());
    }

    /** Returns its length in bytes. */
    public long getSize() throws SagaException {
        return ask(Values::number, "file.get_size");
    }

    /** Reads so many bytes, but at most 16 MiB. The result is empty at the end of the file. */
    public byte[] read(int size) throws SagaException {
        return askInOrder(Values::bytes, "file.read", size);
    }

    /** Reads as a task. */
    public Task<byte[]> read(TaskMode mode, int size) throws SagaException {
        return task(mode, Values::bytes, "file.read", size);
    }

    /** Writes all the bytes. */
    public void write(byte[] data) throws SagaException {
        new Streams.Output(this).write(data, 0, data.length);
    }

    /** Writes less than 32 MiB as a task, whose result is the number of bytes. */
    public Task<Long> write(TaskMode mode, byte[] data) throws SagaException {
        return task(mode, Values::number, "file.write", data.clone());
    }

    /** Sets the position, and returns it as counted from the start. */
    public long seek(long offset, SeekMode whence) throws SagaException {
        return askInOrder(Values::number, "file.seek", offset, whence.ordinal() + 1);
    }

    /** Returns an unbuffered stream that reads from the current position. Closing it closes the file. */
    public InputStream getInputStream() {
        return new Streams.Input(this);
    }

    /** Returns an unbuffered stream that writes at the current position. Closing it closes the file. */
    public OutputStream getOutputStream() {
        return new Streams.Output(this);
    }
}
