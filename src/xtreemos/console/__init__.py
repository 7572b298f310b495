"""The web console: a client of the job API and the CDA, with no rules of its own. README.md beside this file describes its parts."""
