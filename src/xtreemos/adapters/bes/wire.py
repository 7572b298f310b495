"""SOAP 1.1 as BES has it: requests, answers and faults, and the names of states. Pure."""

from __future__ import annotations

import re
from dataclasses import dataclass
from xml.etree.ElementTree import Element, ParseError, TreeBuilder, fromstring, register_namespace, tostring

from xtreemos.errors import EXIT_PERMISSION, EXIT_USAGE, XosError
from xtreemos.jobs.model import State
from xtreemos.saga.errors import BadParameter, DoesNotExist, NotThere

SPACES = {
    "soap": "http://schemas.xmlsoap.org/soap/envelope/",
    "bes": "http://schemas.ggf.org/bes/2006/08/bes-factory",
    "jsdl": "http://schemas.ggf.org/jsdl/2005/11/jsdl",
    "wsa": "http://www.w3.org/2005/08/addressing",
    "wsse": "http://docs.oasis-open.org/wss/2004/01/oasis-200401-wss-wssecurity-secext-1.0.xsd",
    "xos": "urn:xtreemos",
}
register_namespace("soap", SPACES["soap"])  # the code of a fault names this prefix in its text

STATES: dict[State, str] = {
    State.WAITING: "Pending",
    State.RUNNING: "Running",
    State.SUSPENDED: "Running",
    State.AWAY: "Running",
    State.DONE: "Finished",
    State.FAILED: "Failed",
    State.CANCELLED: "Cancelled",
    State.TIME_LIMIT: "Failed",
    State.MEMORY_LIMIT: "Failed",
    State.LOST: "Failed",
    State.REFUSED: "Failed",
}
_NO_XML = re.compile("[\x00-\x08\x0b\x0c\x0e-\x1f]")


@dataclass(frozen=True, slots=True)
class Request:
    """What a client sent: the password of its UsernameToken, and the element of its operation."""

    password: str
    body: Element

    @property
    def operation(self) -> str:
        """The operation's name; one that is not of BES keeps its name space."""
        return self.body.tag.removeprefix(f"{{{SPACES['bes']}}}")


def read(data: bytes) -> Request:
    """Understand an envelope in UTF-8; raises BadParameter."""
    try:
        text = data.decode("utf-8-sig")
        if (
            "<!DOCTYPE" in text or "\0" in text
        ):  # SOAP has none, so no entity is ever expanded; with NULs the parser would guess at UTF-16
            raise BadParameter("a SOAP message is UTF-8 and has no DOCTYPE")
        envelope = fromstring(text)  # noqa: S314  # see above
    except (UnicodeDecodeError, ParseError) as error:
        raise BadParameter(f"this is no XML in UTF-8: {error}") from error
    body = envelope.find("soap:Body/*", SPACES)
    if body is None:
        raise BadParameter("this is no envelope of SOAP 1.1 with something in its body")
    return Request(envelope.findtext("soap:Header/wsse:Security/wsse:UsernameToken/wsse:Password", "", SPACES), body)


def element(name: str, *inside: Element | str, **attributes: str) -> Element:
    """Make an element `prefix:Name` with its text or children."""
    prefix, _, local = name.rpartition(":")
    tag, builder = f"{{{SPACES[prefix]}}}{local}" if prefix else local, TreeBuilder()
    builder.start(tag, attributes)
    builder.data(_NO_XML.sub(" ", "".join(one for one in inside if isinstance(one, str))))
    made = builder.end(tag)
    made.extend([one for one in inside if not isinstance(one, str)])
    return made


def envelope(body: Element) -> bytes:
    """Return an answer as it is sent."""
    return tostring(element("soap:Envelope", element("soap:Body", body)), encoding="unicode").encode()


def reference(name: str, address: str, job: str) -> Element:
    """Make what names an activity."""
    return element(name, element("wsa:Address", address), element("wsa:ReferenceParameters", element("xos:Job", job)))


def job_in(identifier: Element) -> str:
    """Return the job that a `reference` names, "" if it is none of ours."""
    return identifier.findtext("wsa:ReferenceParameters/xos:Job", "", SPACES).strip()


def fault(name: str, error: XosError) -> Element:
    """Make the fault that BES has for an error; where it has none, the fault is the server's and has no detail."""
    if isinstance(error, NotThere):
        detail = [element("bes:UnsupportedFeatureFault", element("bes:Feature", error.message))]
    elif isinstance(error, DoesNotExist):
        detail = [element("bes:InvalidActivityIdentifierFault", element("bes:Message", error.line()))]
    elif isinstance(error, BadParameter) or error.exit_code == EXIT_USAGE:
        detail = [element("bes:InvalidRequestMessageFault", element("bes:Message", error.line()))]
    elif error.exit_code == EXIT_PERMISSION:
        detail = [element("bes:NotAuthorizedFault")]
    else:
        detail = []
    code = element("faultcode", "soap:Client" if detail else "soap:Server")
    return element(name, code, element("faultstring", error.line()), *[element("detail", one) for one in detail])
