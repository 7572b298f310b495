/**
 * SAGA, the Simple API for Grid Applications, for XtreemOS.
 *
 * <p>The names follow GFD.90. This is a mapping of its own, which is not compatible with {@code org.ogf.saga}. Each method is a
 * request to a child process, the bridge, which runs the Python package {@code xtreemos.saga} with this program's logins.
 *
 * <p>Any thread may call any object. Times are in seconds, and a negative timeout waits for ever. URLs and paths are strings.
 * An argument may be null only where its method says so.
 */
package xtreemos.saga;
