"""Accounting: what the jobs of each user have used."""
