package xtreemos.saga;

import java.util.List;

/** A directory. Names are relative to it, and an empty name means the directory itself. */
public final class Directory extends NSEntry {
    /** Opens a directory. */
    public Directory(String url, Flags... flags) throws SagaException {
        this(null, url, flags);
    }

    /** Opens a directory in a session, which may be null. */
    public Directory(Session session, String url, Flags... flags) throws SagaException {
        super(Handle.create("directory", optional(session), url, flags));
    }

    Directory(Values answer) {
        super(answer.handle());
    }

    /** Makes this object stand for another directory. */
    public void changeDir(String name) throws SagaException {
        askInOrder(Values::none, "directory.change_dir", name);
    }

    /** Returns all names, sorted. */
    public List<String> list() throws SagaException {
        return list("");
    }

    /** Returns the names that match a pattern, sorted. */
    public List<String> list(String pattern, Flags... flags) throws SagaException {
        return ask(Values::texts, "directory.list", pattern, flags);
    }

    /** Returns the names that match a pattern in the whole tree. */
    public List<String> find(String pattern) throws SagaException {
        return find(pattern, Flags.RECURSIVE);
    }

    /** Returns the names that match a pattern. Only RECURSIVE searches the directories below this one. */
    public List<String> find(String pattern, Flags... flags) throws SagaException {
        return ask(Values::texts, "directory.find", pattern, flags);
    }

    /** Tells whether there is an entry of that name. */
    public boolean exists(String name) throws SagaException {
        return ask(Values::bool, "directory.exists", name);
    }

    /** Returns the number of entries. */
    public int getNumEntries() throws SagaException {
        return ask(Values::number, "directory.get_num_entries").intValue();
    }

    /** Returns the name of an entry, counted from 0. */
    public String getEntry(int number) throws SagaException {
        return ask(Values::text, "directory.get_entry", number);
    }

    /** Returns a file's length in bytes. */
    public long getSize(String name) throws SagaException {
        return ask(Values::number, "directory.get_size", name);
    }

    /** Tells whether an entry is a regular file. */
    public boolean isFile(String name) throws SagaException {
        return ask(Values::bool, "directory.is_file", name);
    }

    /** Tells whether an entry is a directory. */
    public boolean isDir(String name) throws SagaException {
        return ask(Values::bool, "entry.is_dir", name);
    }

    /** Tells whether an entry is neither a directory nor a link. */
    public boolean isEntry(String name) throws SagaException {
        return ask(Values::bool, "entry.is_entry", name);
    }

    /** Tells whether an entry is a symbolic link. */
    public boolean isLink(String name) throws SagaException {
        return ask(Values::bool, "entry.is_link", name);
    }

    /** Returns the target of a symbolic link. */
    public String readLink(String name) throws SagaException {
        return ask(Values::text, "entry.read_link", name);
    }

    /** Copies the entries that match the source. A directory needs RECURSIVE, and an existing target OVERWRITE. */
    public void copy(String source, String target, Flags... flags) throws SagaException {
        call("entry.copy", source, target, flags);
    }

    /** Copies as a task. */
    public Task<Void> copy(TaskMode mode, String source, String target, Flags... flags) throws SagaException {
        return task(mode, Values::none, "entry.copy", source, target, flags);
    }

    /** Moves the entries that match the source. The flags are those of a copy. */
    public void move(String source, String target, Flags... flags) throws SagaException {
        call("entry.move", source, target, flags);
    }

    /** Moves as a task. */
    public Task<Void> move(TaskMode mode, String source, String target, Flags... flags) throws SagaException {
        return task(mode, Values::none, "entry.move", source, target, flags);
    }

    /** Makes the target a symbolic link to the source. */
    public void link(String source, String target, Flags... flags) throws SagaException {
        call("entry.link", source, target, flags);
    }

    /** Removes the entries that match the name. A directory that is not empty needs RECURSIVE. */
    public void remove(String name, Flags... flags) throws SagaException {
        call("entry.remove", name, flags);
    }

    /** Removes as a task. */
    public Task<Void> remove(TaskMode mode, String name, Flags... flags) throws SagaException {
        return task(mode, Values::none, "entry.remove", name, flags);
    }

    /** Grants permissions on the entries that match the name. */
    public void permissionsAllow(String name, String who, Permission permission, Flags... flags) throws SagaException {
        call("entry.permissions_allow", name, who, new Permission[] {permission}, flags);
    }

    /** Withdraws permissions on the entries that match the name. */
    public void permissionsDeny(String name, String who, Permission permission, Flags... flags) throws SagaException {
        call("entry.permissions_deny", name, who, new Permission[] {permission}, flags);
    }

    /** Makes a directory. An existing one is an error only with EXCLUSIVE. */
    public void makeDir(String name, Flags... flags) throws SagaException {
        call("directory.make_dir", name, flags);
    }

    /** Opens a file. */
    public File open(String name, Flags... flags) throws SagaException {
        return ask(File::new, "directory.open", name, flags);
    }

    /** Opens a directory. */
    public Directory openDir(String name, Flags... flags) throws SagaException {
        return ask(Directory::new, "directory.open_dir", name, flags);
    }
}
