package xtreemos.saga;

import java.io.IOException;

/** An error of GFD.90, section 3.1. It is an IOException, so that streams throw it unchanged. */
public class SagaException extends IOException {
    private static final long serialVersionUID = 1;

    SagaException(String message) {
        super(message);
    }

    /** Returns the exception for an error's name in the bridge's protocol. */
    static SagaException of(String name, String message) {
        switch (name) {
            case "NotImplemented": return new NotImplemented(message);
            case "IncorrectURL": return new IncorrectURL(message);
            case "BadParameter": return new BadParameter(message);
            case "AlreadyExists": return new AlreadyExists(message);
            case "DoesNotExist": return new DoesNotExist(message);
            case "IncorrectState": return new IncorrectState(message);
            case "PermissionDenied": return new PermissionDenied(message);
            case "AuthenticationFailed": return new AuthenticationFailed(message);
            case "Timeout": return new Timeout(message);
            default: return new NoSuccess(message);
        }
    }

    /** The standard has this feature, but XtreemOS does not. The message names an alternative. */
    public static final class NotImplemented extends SagaException {
        private static final long serialVersionUID = 1;

        NotImplemented(String message) {
            super(message);
        }
    }

    /** The URL has another scheme, or names no VO of yours. */
    public static final class IncorrectURL extends SagaException {
        private static final long serialVersionUID = 1;

        IncorrectURL(String message) {
            super(message);
        }
    }

    /** An argument is wrong. */
    public static final class BadParameter extends SagaException {
        private static final long serialVersionUID = 1;

        BadParameter(String message) {
            super(message);
        }
    }

    /** An entry of that name exists. */
    public static final class AlreadyExists extends SagaException {
        private static final long serialVersionUID = 1;

        AlreadyExists(String message) {
            super(message);
        }
    }

    /** There is no such entry, job, task or attribute. */
    public static final class DoesNotExist extends SagaException {
        private static final long serialVersionUID = 1;

        DoesNotExist(String message) {
            super(message);
        }
    }

    /** The object's state does not allow the call; for example, the file is closed. */
    public static final class IncorrectState extends SagaException {
        private static final long serialVersionUID = 1;

        IncorrectState(String message) {
            super(message);
        }
    }

    /** You lack the permission. */
    public static final class PermissionDenied extends SagaException {
        private static final long serialVersionUID = 1;

        PermissionDenied(String message) {
            super(message);
        }
    }

    /** You are not logged in. */
    public static final class AuthenticationFailed extends SagaException {
        private static final long serialVersionUID = 1;

        AuthenticationFailed(String message) {
            super(message);
        }
    }

    /** The time has run out. The awaited event may still happen. */
    public static final class Timeout extends SagaException {
        private static final long serialVersionUID = 1;

        Timeout(String message) {
            super(message);
        }
    }

    /** Any other failure, such as the end of the bridge. The call may have taken effect. */
    public static final class NoSuccess extends SagaException {
        private static final long serialVersionUID = 1;

        NoSuccess(String message) {
            super(message);
        }
    }

    /** The thread was interrupted, and its flag stays set. A call that had begun goes on. This is no error of GFD.90. */
    public static final class Interrupted extends SagaException {
        private static final long serialVersionUID = 1;

        Interrupted(String message) {
            super(message);
        }
    }
}
