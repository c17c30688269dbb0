"""Generates a client from the daemon's OpenAPI document, and deploys a stack with it. The argument is the daemon's socket."""
