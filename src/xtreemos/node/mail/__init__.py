"""Delivers the mail and the webhook posts of a VO. `vo/mail` decides what is sent."""
