package xtreemos.saga;

import java.io.InputStream;
import java.io.OutputStream;
import java.util.Arrays;
import java.util.Objects;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.locks.ReentrantLock;

/** Java's streams over a file or over a standard stream of a job. Neither reads ahead or holds data back. */
final class Streams {
    private static final int WRITE_BYTES_MAX = 4 << 20;

    private Streams() {}

    /** A standard stream of a job. */
    static final class Pipe extends SagaObject {
        Pipe(Values answer) {
            super(answer.handle());
        }
    }

    static final class Input extends InputStream {
        private final SagaObject source;
        private final ReentrantLock reading = new ReentrantLock();
        private volatile CompletableFuture<byte[]> piece; // outlives an interrupted read, so that the next one gets its bytes
        private volatile boolean closed;
        private int taken;

        Input(SagaObject source) {
            this.source = source;
        }

        @Override
        public int read() throws SagaException {
            byte[] one = new byte[1];
            return read(one, 0, 1) < 0 ? -1 : one[0] & 0xff;
        }

        @Override
        public int read(byte[] buffer, int offset, int length) throws SagaException {
            Objects.checkFromIndexSize(offset, length, buffer.length);
            if (length == 0) {
                return 0;
            }
            try {
                reading.lockInterruptibly();
            } catch (InterruptedException error) {
                Thread.currentThread().interrupt();
                throw new SagaException.Interrupted("the thread was interrupted; the call was not made");
            }
            try {
                byte[] data = awaitPiece(length);
                int count = Math.min(length, data.length - taken);
                System.arraycopy(data, taken, buffer, offset, count);
                taken += count;
                if (taken == data.length) {
                    piece = null;
                }
                return count == 0 ? -1 : count;
            } finally {
                reading.unlock();
            }
        }

        private byte[] awaitPiece(int length) throws SagaException {
            if (!closed && (piece == null || piece.isCompletedExceptionally())) {
                piece = source.send(Values::bytes, source instanceof Pipe ? "pipe.read" : "file.read", length);
                taken = 0;
            }
            if (closed) { // checked after `piece` is set, so that a concurrent `close` is never missed
                throw new SagaException.IncorrectState("the stream is closed");
            }
            try {
                return Bridge.await(piece);
            } catch (SagaException.Interrupted error) {
                source.finishFirst(piece);
                throw error;
            }
        }

        @Override
        public void close() throws SagaException {
            closed = true;
            CompletableFuture<byte[]> awaited = piece;
            if (awaited != null) {
                awaited.completeExceptionally(new SagaException.IncorrectState("the stream is closed"));
            }
            if (source instanceof Pipe) { // the answer may wait until the job writes again, and has nothing to report
                Bridge.send(Values::none, source, "pipe.close");
            } else {
                source.closeBy("entry.close");
            }
        }
    }

    static final class Output extends OutputStream {
        private final SagaObject target;

        Output(SagaObject target) {
            this.target = target;
        }

        @Override
        public void write(int value) throws SagaException {
            write(new byte[] {(byte) value}, 0, 1);
        }

        @Override
        public void write(byte[] data, int offset, int length) throws SagaException {
            Objects.checkFromIndexSize(offset, length, data.length);
            for (int at = offset, end = offset + length; at < end; ) {
                byte[] piece = Arrays.copyOfRange(data, at, at + Math.min(end - at, WRITE_BYTES_MAX));
                target.askInOrder(Values::none, target instanceof Pipe ? "pipe.write" : "file.write", piece);
                at += piece.length;
            }
        }

        @Override
        public void close() throws SagaException {
            target.closeBy(target instanceof Pipe ? "pipe.close" : "entry.close");
        }
    }
}
