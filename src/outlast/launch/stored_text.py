"""The one function through which a launcher passes a program's output and errors before they can reach a store."""

from outlast.config import job_token

MIN_SECRET_CHARS = 8
"""A shorter token would also match ordinary text."""


def text_for_store(text: str) -> str:
    """Return a log's lines or the reason for an exit as the store may hold them, without the job's token."""
    token = job_token()
    return text.replace(token, "***") if len(token) >= MIN_SECRET_CHARS else text
