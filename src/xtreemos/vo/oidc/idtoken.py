"""Verifies an ID token (OpenID Connect Core 1.0, section 3.1.3.7). Pure."""

from __future__ import annotations

import warnings
from typing import Any, Final

from joserfc import jws, jwt
from joserfc.errors import JoseError, SecurityWarning
from joserfc.jwk import Key, KeySet, import_key

from xtreemos.vo.errors import BadIdToken
from xtreemos.vo.model import SKEW_S
from xtreemos.vo.oidc.model import Provider

ALGORITHMS: Final = ("RS256", "PS256", "ES256")
KEYS_MAX: Final = 32


def verify(token: str, keys: list[dict[str, Any]], provider: Provider, *, nonce: str, now: int) -> dict[str, Any]:
    """Return the claims of a token that one of the provider's `keys` has signed for us. A device flow has no `nonce`. Raises BadIdToken."""
    registry = jws.JWSRegistry(algorithms=list(ALGORITHMS), strict_check_header=False)
    try:
        if jws.extract_compact(token.encode(), registry=registry).headers().get("alg") not in ALGORITHMS:
            raise BadIdToken("algorithm")
        claims = jwt.decode(token, KeySet(_signing_keys(keys)), registry=registry).claims
    except (JoseError, ValueError, TypeError, KeyError, AttributeError, RecursionError) as error:
        raise BadIdToken("signature") from error
    if not isinstance(claims, dict):
        raise BadIdToken("format")
    audience, expires_at, subject = claims.get("aud"), claims.get("exp"), claims.get("sub")
    audiences = audience if isinstance(audience, list) else [audience]
    checks = {
        "issuer": claims.get("iss") == provider.issuer,
        "audience": provider.client_id in audiences,
        "authorized party": claims.get("azp", provider.client_id if len(audiences) == 1 else None) == provider.client_id,
        "nonce": not nonce or claims.get("nonce") == nonce,
        "expiry time": isinstance(expires_at, int | float) and now - SKEW_S < expires_at,
        "subject": isinstance(subject, str) and bool(subject),
    }
    for name, holds in checks.items():
        if not holds:
            raise BadIdToken(name)
    return claims


def _signing_keys(keys: list[dict[str, Any]]) -> list[Key]:
    """A provider's key set may also hold keys for encryption, and keys of types that we do not accept."""
    usable = [key for key in keys if key.get("use", "sig") == "sig" and (key.get("kty") == "RSA" or key.get("crv") == "P-256")]
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", SecurityWarning)  # the size of its keys is the provider's decision
        return [import_key(key) for key in usable[:KEYS_MAX]]
