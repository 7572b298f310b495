"""What a client of BES writes, as text: apart from the product's own names for it."""

from __future__ import annotations

from xml.sax.saxutils import escape

SPACES = {
    "s": "http://schemas.xmlsoap.org/soap/envelope/",
    "b": "http://schemas.ggf.org/bes/2006/08/bes-factory",
    "j": "http://schemas.ggf.org/jsdl/2005/11/jsdl",
    "p": "http://schemas.ggf.org/jsdl/2005/11/jsdl-posix",
    "h": "http://schemas.ggf.org/jsdl/2006/07/jsdl-hpcpa",
    "w": "http://docs.oasis-open.org/wss/2004/01/oasis-200401-wss-wssecurity-secext-1.0.xsd",
    "x": "urn:xtreemos",
}
_DECLARED = " ".join(f'xmlns:{prefix}="{name}"' for prefix, name in SPACES.items())


def program(executable: str, *arguments: str, more: str = "") -> str:
    """An `Application` of JSDL."""
    words = "".join(f"<p:Argument>{escape(one)}</p:Argument>" for one in arguments)
    return f"<Application><p:POSIXApplication><p:Executable>{executable}</p:Executable>{words}{more}</p:POSIXApplication></Application>"


def definition(inside: str) -> str:
    """A whole document of JSDL."""
    return f'<JobDefinition xmlns="{SPACES["j"]}" {_DECLARED}><JobDescription>{inside}</JobDescription></JobDefinition>'


def envelope(operation: str, inside: str, password: str | None) -> bytes:
    """A request."""
    token = f"<w:Security><w:UsernameToken><w:Username>me</w:Username><w:Password>{password}</w:Password></w:UsernameToken></w:Security>"
    body = f"<s:Body><b:{operation}>{inside}</b:{operation}></s:Body>"
    return f"<s:Envelope {_DECLARED}><s:Header>{'' if password is None else token}</s:Header>{body}</s:Envelope>".encode()
