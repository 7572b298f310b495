"""Log-in with an institute's account, by OpenID Connect. The CDA is the provider's client; see README.md."""
