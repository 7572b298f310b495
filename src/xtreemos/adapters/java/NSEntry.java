package xtreemos.saga;

/** A file or a directory, named by {@code xos://VO/files/VOLUME/PATH}, {@code file://localhost/PATH} or a plain path. */
public abstract class NSEntry extends SagaObject implements AutoCloseable {
    NSEntry(Handle handle) {
        super(handle);
    }

    /** Returns its URL. */
    public String getURL() throws SagaException {
        return ask(Values::text, "entry.get_url");
    }

    /** Returns the URL of the directory that contains it. */
    public String getCWD() throws SagaException {
        return ask(Values::text, "entry.get_cwd");
    }

    /** Returns the last part of its path. */
    public String getName() throws SagaException {
        return ask(Values::text, "entry.get_name");
    }

    /** Returns its owner's name. */
    public String getOwner() throws SagaException {
        return ask(Values::text, "entry.get_owner");
    }

    /** Returns its group's name. */
    public String getGroup() throws SagaException {
        return ask(Values::text, "entry.get_group");
    }

    /** Tells whether it is a directory. */
    public boolean isDir() throws SagaException {
        return ask(Values::bool, "entry.is_dir", "");
    }

    /** Tells whether it is neither a directory nor a link. */
    public boolean isEntry() throws SagaException {
        return ask(Values::bool, "entry.is_entry", "");
    }

    /** Tells whether it is a symbolic link. */
    public boolean isLink() throws SagaException {
        return ask(Values::bool, "entry.is_link", "");
    }

    /** Returns the target of a symbolic link. */
    public String readLink() throws SagaException {
        return ask(Values::text, "entry.read_link", "");
    }

    /** Copies it. A directory needs RECURSIVE, and an existing target OVERWRITE. */
    public void copy(String target, Flags... flags) throws SagaException {
        call("entry.copy", "", target, flags);
    }

    /** Copies as a task. */
    public Task<Void> copy(TaskMode mode, String target, Flags... flags) throws SagaException {
        return task(mode, Values::none, "entry.copy", "", target, flags);
    }

    /** Moves it. The flags are those of a copy. */
    public void move(String target, Flags... flags) throws SagaException {
        call("entry.move", "", target, flags);
    }

    /** Moves as a task. */
    public Task<Void> move(TaskMode mode, String target, Flags... flags) throws SagaException {
        return task(mode, Values::none, "entry.move", "", target, flags);
    }

    /** Makes the target a symbolic link to it. */
    public void link(String target, Flags... flags) throws SagaException {
        call("entry.link", "", target, flags);
    }

    /** Removes it. A directory that is not empty needs RECURSIVE. */
    public void remove(Flags... flags) throws SagaException {
        call("entry.remove", "", flags);
    }

    /** Removes as a task. */
    public Task<Void> remove(TaskMode mode, Flags... flags) throws SagaException {
        return task(mode, Values::none, "entry.remove", "", flags);
    }

    /** Grants permissions to the owner, the group, or everybody else ("*"). */
    public void permissionsAllow(String who, Permission... permissions) throws SagaException {
        call("entry.permissions_allow", "", who, permissions, 0);
    }

    /** Withdraws permissions from the owner, the group, or everybody else ("*"). */
    public void permissionsDeny(String who, Permission... permissions) throws SagaException {
        call("entry.permissions_deny", "", who, permissions, 0);
    }

    /** Tells whether the mode gives these permissions to the owner, the group, or everybody else ("*"). */
    public boolean permissionsCheck(String who, Permission... permissions) throws SagaException {
        return ask(Values::bool, "entry.permissions_check", who, permissions);
    }

    /** Closes it, after a file's data has reached the disks. It may be closed again. */
    @Override
    public void close() throws SagaException {
        closeBy("entry.close");
    }
}
