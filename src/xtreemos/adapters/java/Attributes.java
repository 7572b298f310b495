package xtreemos.saga;

import java.util.List;

/** Attributes under the names of GFD.90, such as "Executable". Only this package's classes can implement it. */
public interface Attributes {
    /** Sets an attribute that has one value. */
    default void setAttribute(String name, String value) throws SagaException {
        object().call("attributes.set_attribute", name, value);
    }

    /** Returns an attribute that has one value, or an empty string if it is not set. */
    default String getAttribute(String name) throws SagaException {
        return object().ask(Values::text, "attributes.get_attribute", name);
    }

    /** Sets an attribute that has several values. */
    default void setVectorAttribute(String name, String... values) throws SagaException {
        object().call("attributes.set_vector_attribute", name, values);
    }

    /** Returns an attribute that has several values. */
    default List<String> getVectorAttribute(String name) throws SagaException {
        return object().ask(Values::texts, "attributes.get_vector_attribute", name);
    }

    /** Gives an attribute its initial value. */
    default void removeAttribute(String name) throws SagaException {
        object().call("attributes.remove_attribute", name);
    }

    /** Returns the names of the attributes that are set. */
    default List<String> listAttributes() throws SagaException {
        return object().ask(Values::texts, "attributes.list_attributes");
    }

    /** Returns the names of the attributes that match a pattern {@code Name=value}, which may have wildcards. */
    default List<String> findAttributes(String... patterns) throws SagaException {
        return object().ask(Values::texts, "attributes.find_attributes", (Object) patterns);
    }

    /** Tells whether an attribute is set. */
    default boolean attributeExists(String name) throws SagaException {
        return object().ask(Values::bool, "attributes.attribute_exists", name);
    }

    /** Tells whether an attribute has several values. */
    default boolean attributeIsVector(String name) throws SagaException {
        return object().ask(Values::bool, "attributes.attribute_is_vector", name);
    }

    /** Tells whether an attribute is read-only. */
    default boolean attributeIsReadonly(String name) throws SagaException {
        return object().ask(Values::bool, "attributes.attribute_is_readonly", name);
    }

    private SagaObject object() {
        return (SagaObject) this;
    }
}
